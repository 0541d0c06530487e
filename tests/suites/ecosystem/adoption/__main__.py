"""Delivers all events to the version `before` or `after`, at a given time. Prints the responses."""

import sys
from datetime import datetime
from importlib import import_module

from tests.suites.ecosystem.adoption.domain import HeartbeatReceived

version, now = sys.argv[1:]
service = import_module(f"{__package__}.{version}")
for number in range(12):
    kind = "heartbeat" if number % 4 == 3 else "alert"
    event = {"id": f"event-{number}", "host": f"host-{number % 3}", "kind": kind}
    try:
        print(201, service.receive(event, datetime.fromisoformat(now)))
    except HeartbeatReceived:
        print(202)
