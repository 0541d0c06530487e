"""The service on PyMongo."""

import os

from pymongo import MongoClient

from tests.suites.ecosystem.adoption.domain import process, with_retries


def connect():
    return MongoClient(os.environ["MONGODB_URI"])


def receive(event, received_at):
    return with_retries(process, connect, event, received_at)
