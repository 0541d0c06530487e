"""The outbox beside the consumer."""

import pytest

from saferetry import App, AsyncMongoClient, MongoClient, events
from saferetry._worker.consumer.admin.redrive import LetterFilter
from saferetry.testing import drain
from tests.support import eventually
from tests.support.secure_mongod import root
from tests.worker.consumer.dead_letters import open_queue, write_letter_of_0_2

__all__ = ["root"]


@pytest.mark.apache_kafka
@pytest.mark.parametrize("client", [MongoClient, AsyncMongoClient])
def test_one_run_consumes_relays_and_calls(shop, client):
    app = shop.app(client=client)
    sent = []
    output = f"{shop.name}.out"
    shop.kafka.create_topic(output)

    @app.after_commit
    def send(value):
        sent.append(value)

    def handle(message):
        app.publish(output, message.value())
        send(message.value())

    async def handle_async(message):
        handle(message)

    app.topic(shop.name, max_batch_size=2)(handle if client is MongoClient else handle_async)
    shop.produce("abc")
    with shop.running(app):
        relayed = [message.value() for message in shop.read(output, 3, timeout=60)]
        eventually(lambda: len(sent) == 3 and app.status(), 60)
    assert relayed == sorted(sent) == [b"a", b"b", b"c"]


def test_a_repeated_redrive_publishes_once(shop):
    write_letter_of_0_2(shop, 0)
    app = shop.app()
    app.topic(shop.name)(lambda message: app.publish("events", message.value()))
    queue = open_queue(shop, app)
    assert all(queue.redrive(2 * list(queue.scan(LetterFilter()))))
    assert [message.value for message in drain(app)] == [b"0"]


def test_a_consumer_without_an_outbox_needs_no_privilege_on_it(shop, root, log, caplog, request):
    shop.db = root[shop.db.name]
    actions = ["find", "insert", "update", "createIndex", "listIndexes"]
    privileges = [
        {"resource": {"db": shop.db.name, "collection": name}, "actions": actions}
        for name in ("effects", "saferetry_records", "saferetry_progress")
    ]
    shop.db.command("createRole", "narrow", privileges=privileges, roles=[])
    shop.db.command("createUser", "user", pwd="pwd", roles=["narrow"])
    codes = []
    request.addfinalizer(events.listen(lambda event: codes.append(event.code)))
    host, port = root.address
    uri = f"mongodb://user:pwd@{host}:{port}/{shop.db.name}?directConnection=true"
    with MongoClient(uri, event_listeners=[log]) as client:
        app = App(shop.name, client)
        shop.add_insert_handler(app)
        shop.produce("a")
        with shop.running(app):
            eventually(lambda: log.failures and shop.effects and app.status(), 60)
    assert 13 not in codes
    assert "relay" not in caplog.text
