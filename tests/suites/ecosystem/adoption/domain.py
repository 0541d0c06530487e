"""The part of the service that adoption leaves unchanged. It knows nothing of saferetry."""

from pymongo import ReturnDocument
from pymongo.errors import DuplicateKeyError


class HeartbeatReceived(Exception):  # noqa: N818 - it reports a normal outcome
    """The event was a heartbeat. It has been stored, and the response is 202."""


class Repository:
    def __init__(self, connect):
        self._db = connect().get_database()


class Alerts(Repository):
    def count(self, host, received_at):
        return self._db.alerts.find_one_and_update(
            {"_id": host},
            {"$inc": {"count": 1}, "$set": {"last_day": received_at.date().isoformat()}},
            upsert=True,
            return_document=ReturnDocument.AFTER,
        )["count"]

    def add_history(self, host, event_id):
        self._db.history.update_one({"_id": host}, {"$push": {"events": event_id}}, upsert=True)


class Hosts(Repository):
    def register(self, host):
        try:
            self._db.hosts.insert_one({"_id": host, "heartbeats": 0})
        except DuplicateKeyError:
            pass

    def count_heartbeat(self, host):
        self._db.hosts.update_one({"_id": host}, {"$inc": {"heartbeats": 1}})


def process(connect, event, received_at):
    """Store an event, and return how many alerts its host has had."""
    hosts, alerts = Hosts(connect), Alerts(connect)
    hosts.register(event["host"])
    if event["kind"] == "heartbeat":
        hosts.count_heartbeat(event["host"])
        raise HeartbeatReceived
    count = alerts.count(event["host"], received_at)
    alerts.add_history(event["host"], event["id"])
    return count


def with_retries(function, *arguments):
    for _ in range(3):
        try:
            return function(*arguments)
        except HeartbeatReceived:
            raise
        except Exception:  # noqa: BLE001, S112 - as such helpers do
            continue
    return function(*arguments)
