"""The relay reads messages in commit order, although shards commit at different times."""

from concurrent.futures import ThreadPoolExecutor

import saferetry
from saferetry import App
from saferetry._base.steps import run
from saferetry._worker.outbox.relay.lease import Lease
from saferetry._worker.outbox.relay.pending import PendingMessages
from saferetry._worker.outbox.store import OutboxStore
from tests.support import eventually, failpoint

DELAYED_COMMIT = {
    "failCommands": ["commitTransaction"],
    "failInternalCommands": True,
    "blockConnection": True,
    "blockTimeMS": 3_000,
}


def test_a_message_is_not_read_ahead_of_one_whose_commit_is_late(
    cluster, login, database_name, shard
):
    shard("accounts")
    with saferetry.MongoClient(cluster.uri(database_name, router=0), **login) as client:
        app = App("bank", client)
        accounts = client[database_name].accounts

        @app.once(key="value")
        def change(value):
            accounts.update_one({"k": 100}, {"$set": {"value": value}}, upsert=True)
            app.publish("changes", value)

        change("first")
        outbox_shard = cluster.shard_admins["a"]
        with (
            # The transaction's coordinator sends the commit, and has no appName.
            failpoint(outbox_shard, "failCommand", DELAYED_COMMIT, times=1, any_client=True),
            ThreadPoolExecutor(1) as pool,
            client.start_session() as session,
        ):
            # The account's shard commits at once, and the outbox's shard later.
            late = pool.submit(change, "late")
            eventually(lambda: accounts.find_one({"k": 100, "value": "late"}), 60)
            change("next")
            store = OutboxStore(app.name, client, database_name)
            pending = PendingMessages(store, Lease(store), session)
            messages = run(pending.oldest("changes", 10))
            late.result()
    assert [message["value"] for message in messages] == [b"first", b"late", b"next"]
