"""Programs under gevent's patch, which is for a whole process: `gevent_cases.py CASE URI KAFKA`."""

from gevent import monkey

monkey.patch_all()

import contextvars  # noqa: E402
import sys  # noqa: E402
from contextlib import suppress  # noqa: E402

import confluent_kafka  # noqa: E402
import gevent  # noqa: E402

from saferetry import App, MongoClient  # noqa: E402
from saferetry._worker.kafka import clients  # noqa: E402
from saferetry.errors import ConfigurationError  # noqa: E402

native_thread = monkey.get_original("_thread", "get_ident")
MAIN_THREAD = native_thread()

waiting: set[str] = set()
has_blocked: set[str] = set()


def watched(client: type, *methods: str) -> type:
    """Return a subclass that notes which of these methods wait, and in which thread."""

    def watch(name):
        def method(self, *args, **kwargs):
            if native_thread() == MAIN_THREAD:
                has_blocked.add(name)
            waiting.add(name)
            try:
                return getattr(client, name)(self, *args, **kwargs)
            finally:
                waiting.discard(name)

        return method

    return type(client.__name__, (client,), {name: watch(name) for name in methods})


clients.Consumer = watched(confluent_kafka.Consumer, "__init__", "committed", "close")
clients.Producer = watched(
    confluent_kafka.Producer,
    "__init__",
    "init_transactions",
    "list_topics",
    "flush",
    "send_offsets_to_transaction",
    "commit_transaction",
    "abort_transaction",
)


def wait_for(condition) -> None:
    while not condition():
        gevent.sleep(0.01)


def publish_beside_relay(app, db, kafka, is_done) -> None:
    @app.once(key="order")
    def place(order):
        app.publish(db.name, order)

    relay = gevent.spawn(app.run, {"bootstrap.servers": kafka, "log_level": 0})
    place("first")
    wait_for(lambda: relay.dead or has_blocked or is_done())
    place("second")
    app.stop()
    relay.get()
    print("blocked by", sorted(has_blocked))


def deliver(app, db, kafka) -> None:
    publish_beside_relay(app, db, kafka, lambda: db.saferetry_outbox.find_one() is None)


def outage(app, db, kafka) -> None:
    # This greenlet sees a call in progress only if that call lets it run.
    publish_beside_relay(app, db, kafka, lambda: "init_transactions" in waiting)


def consume(app, _db, kafka) -> None:
    app.topic("orders")(lambda _message: None)
    app.stop()
    try:
        app.run(kafka)
    except ConfigurationError as exc:
        print(exc)


def spawn(app, db, _kafka) -> None:
    db.create_collection("orders")

    @app.once(key="order")
    def fail(order):
        gevent.spawn(db.orders.insert_one, {"_id": "outside"}).get()
        gevent.spawn(contextvars.copy_context().run, db.orders.insert_one, {"_id": order}).get()
        raise LookupError

    with suppress(LookupError):
        fail("joined")


if __name__ == "__main__":
    case, uri, brokers = sys.argv[1:]
    with MongoClient(uri) as mongo:
        database = mongo.get_default_database()
        globals()[case](App(database.name, mongo), database, brokers)
