"""The stage that stores the keys of topics finishes its own work."""

from saferetry import MongoClient
from tests.compatibility import handlers_0_17, stages_0_17


def test_duplicates_of_the_stored_payments_are_skipped(mongod, admin, database_name, monkeypatch):
    monkeypatch.setattr(handlers_0_17, "DATABASE", database_name)
    monkeypatch.setattr(handlers_0_17, "executions", [])
    monkeypatch.setattr(handlers_0_17.app, "_database", database_name)
    database = admin[database_name]
    with MongoClient(mongod.uri) as client:
        stages_0_17.connect(client)
        stages_0_17.leave_work(database, broker=None, uri=None)
        for _ in range(2):
            assert [call() for call in stages_0_17.CALLS.values()] == ["p1"]
        stages_0_17.finish_work(database, broker=None)
    stages_0_17.assert_finished(database, read=None)
    assert database.saferetry_records.count_documents({}) == 3
