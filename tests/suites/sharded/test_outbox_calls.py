"""The outbox is created on first use, also by a transaction that writes to another shard."""

from saferetry._tools.cli.doctor import _check_outbox_shards
from saferetry.testing import drain
from tests.support.driving import done
from tests.worker.outbox.running import running


async def test_a_cross_shard_handler_publishes_and_calls_once(service, shard):
    shard()
    sent = []

    @service.app.after_commit
    def send(key):
        sent.append(key)

    @service.once()
    async def handle(key):
        await service.insert(key, k=100)
        service.app.publish("events", key)
        send(key)

    for key in "aba":
        await done(handle(key))
    async with running(service) as until:
        await until(lambda: len(sent) == 2)
    assert (await done(service.app.backlog()))["messages"] == 2
    assert [message.value for message in await done(drain(service.app))] == [b"a", b"b"]
    assert sorted(sent) == service.stored() == ["a", "b"]


def test_doctor_notices_a_sharded_outbox(admin, database_name, shard):
    assert not list(_check_outbox_shards(admin[database_name]))
    shard("saferetry_outbox")
    (finding,) = _check_outbox_shards(admin[database_name])
    assert finding.is_wrong
