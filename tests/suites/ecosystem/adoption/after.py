"""The service after the steps of docs/handler-rules.md#protect-an-existing-application."""

import os

from saferetry import App, MongoClient
from tests.suites.ecosystem.adoption.domain import HeartbeatReceived, process, with_retries

client = MongoClient(os.environ["MONGODB_URI"])
app = App("alerts", client)


def connect():
    return client  # every repository shares the app's client


@app.once(key="event.id", same=("event",))  # the time differs with each delivery
def process_once(event, received_at):
    try:
        return process(connect, event, received_at)
    except HeartbeatReceived:  # it would roll back the heartbeat if it left the handler
        return "heartbeat"


def receive(event, received_at):
    outcome = with_retries(process_once, event, received_at)  # around the handler, not inside
    if outcome == "heartbeat":
        raise HeartbeatReceived
    return outcome
