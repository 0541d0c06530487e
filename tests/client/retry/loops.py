"""The writes of an application's retry loop, and the outcome of its second try."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from pymongo import UpdateOne
from pymongo.errors import AutoReconnect, BulkWriteError

from saferetry.errors import RetryRefusedError
from tests.support import Fault

PAGE = Path(__file__).parents[3] / "docs" / "bulk-writes.md"
INCREMENT = {"$inc": {"n": 1}}
START = datetime(2026, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)


def now():
    return datetime.now(UTC)


def update(make_update, query=dict, **options):
    """Return a try of `update_many` that builds its arguments anew."""
    return lambda c: c.update_many(query(), make_update(), **options)


def increment(query=dict, **options):
    return update(lambda: INCREMENT, query, **options)


def in_new_thread(write):
    def run(c):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(write, c).result()

    return run


def delete_scratch(c):
    c.insert_one({"_id": "scratch"})
    c.delete_one({"_id": "scratch"})


def claim(query):
    return lambda c: c.bulk_write([UpdateOne(query, {"$set": {"state": "run"}})])


def reports_in(caplog):
    """Return the warnings that a write may have been a retry."""
    return [message for message in caplog.messages if "may have been applied twice" in message]


def outcome_of_loop(store, write, *, loses_reply=True):
    """Lose the replies to a first try, and describe the second in the manual's words."""

    def contents():
        return store.direct.find({}, {"at": 0}).to_list()

    def lose_reply(command, frame):
        is_aside = b"scratch" in frame or b"expired" in frame
        is_write = command in ("insert", "update", "delete", "aggregate") and not is_aside
        return Fault("close") if is_write else None

    store.direct.update_many({}, {"$set": {"at": START, "log": [0]}})
    orders = store.orders(retry_ms=0)
    initial = contents()
    if loses_reply:
        store.proxy.follow(lose_reply)
    with suppress(AutoReconnect):
        write(orders)
    assert bool(store.proxy.hits) == loses_reply
    store.proxy.recover()
    once = contents()
    assert once != initial
    try:
        write(orders)
    except RetryRefusedError:
        outcome = "Refused"
    except BulkWriteError:
        outcome = "Sent, and rejected as duplicates"
    else:
        outcome = "Sent, and harmless"
    return outcome if contents() == once else "Applied twice"
