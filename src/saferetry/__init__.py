"""A drop-in PyMongo client with a safe retry policy, and a decorator for idempotent handlers."""

from saferetry import errors, events
from saferetry._idempotency.model import Failure
from saferetry.app import App
from saferetry.client import AsyncMongoClient, MongoClient
from saferetry.settings import Settings

__all__ = ["App", "AsyncMongoClient", "Failure", "MongoClient", "Settings", "errors", "events"]
