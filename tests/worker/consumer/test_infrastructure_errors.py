"""An infrastructure error pauses or stops a partition, and never fails a message."""

from contextvars import Context
from typing import Any

import pytest
from pymongo.errors import OperationFailure, PyMongoError

from saferetry import App
from saferetry._client.driver.topology import election_id_of, has_failed_over
from tests.support import eventually, fail_command
from tests.support.clock import shorten_backoff
from tests.support.elections import hold_election
from tests.support.shop import Shop


def add_wrapping_handler(shop: Shop, app: App, **options: Any) -> list[int]:
    """Register a handler that wraps driver errors as an ODM does; return the offsets it sees."""
    seen: list[int] = []

    @app.topic(shop.name, dead_letters=shop.dead, **options)
    def add(message) -> None:
        seen.append(message.offset())
        try:
            app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
        except PyMongoError as exc:
            raise LookupError from exc

    return seen


@pytest.mark.parametrize("transaction", [True, False])
def test_full_disk_stops_the_consumer_at_the_message(shop, admin, transaction):
    shop.produce(["good"])
    app = shop.app()
    add_wrapping_handler(shop, app, transaction=transaction)
    with (
        fail_command(admin, app_name=shop.name, commands=["insert"], errorCode=14031),
        pytest.raises(OperationFailure if transaction else LookupError, match="not at fault"),
    ):
        shop.consume(app)
    assert shop.stored_offsets == {}


@pytest.mark.parametrize(("code", "transaction"), [(133, True), (133, False), (24, True)])
def test_transient_error_pauses_for_as_long_as_it_lasts(
    shop, admin, monkeypatch, code, transaction
):
    shorten_backoff(monkeypatch, 0.0, "PARTITION")
    shop.produce(["good"])
    app = shop.app(handler_retry_ms=20, retry_ms=20)
    seen = add_wrapping_handler(shop, app, transaction=transaction)
    outage = fail_command(admin, app_name=shop.name, commands=["insert"], errorCode=code)
    with outage as end_outage, shop.running(app):
        eventually(lambda: len(seen) > 12 or shop.stored_offsets, 60)
        end_outage()
        eventually(lambda: shop.stored_offsets, 60)
    assert shop.effects == ["good"]


def test_worker_outlasts_an_interruption_due_to_overload(shop, admin, monkeypatch):
    shorten_backoff(monkeypatch, 0.0, "OVERLOAD")
    shop.produce(["good"])
    app = shop.app()
    add_wrapping_handler(shop, app)
    with fail_command(admin, app_name=shop.name, commands=["insert"], errorCode=473, times=3):
        shop.consume(app)
    assert shop.effects == ["good"]


def test_failure_across_an_election_does_not_dead_letter_the_message(shop, admin):
    shop.produce(["good"])
    app = shop.app()
    elections = []

    @app.topic(shop.name, dead_letters=shop.dead)
    def add(message) -> None:
        if not elections:
            elections.append(election_id_of(app.client))
            Context().run(hold_election, admin)
            eventually(lambda: has_failed_over(app.client, elections[0]))
            raise LookupError  # as if because of a document that has been rolled back
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    shop.consume(app)
    assert shop.effects == ["good"]
