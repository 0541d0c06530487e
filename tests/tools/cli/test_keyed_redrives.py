"""Redrives and corrections of a topic whose messages have idempotency keys."""

import json

import pytest
from pydantic import BaseModel

from saferetry._worker.consumer.admin.redrive import LetterFilter
from saferetry._worker.consumer.processing.execution import BatchExecutor
from tests.tools.cli.shop_commands import async_app, cli, fail, produce_singly, text_of
from tests.worker.consumer.dead_letters import open_queue

__all__ = ["async_app", "cli", "fail"]


class Payment(BaseModel):
    id: str
    cents: int


def payment(name, cents):
    return json.dumps({"id": name, "cents": cents}).encode()


def with_handler(shop, app, **options):
    @app.topic(
        shop.name, key="payment.id", same=("payment.cents",), dead_letters=shop.dead, **options
    )
    def pay(payment: Payment):
        app.client[shop.db.name].effects.insert_one({"value": payment.cents})

    return app


@pytest.fixture(params=["sync", "async"])
def app(request, shop):
    if request.param == "sync":
        return with_handler(shop, shop.app())
    app = request.getfixturevalue("async_app")

    @app.topic(
        shop.name, key="payments.id", same=("payments.cents",), batch=True, dead_letters=shop.dead
    )
    async def pay_all(payments: list[Payment]):
        await app.client[shop.db.name].effects.insert_many(
            {"value": each.cents} for each in payments
        )

    return app


@pytest.fixture
def correct(shop, cli, tmp_path):
    def redrive(app, offset, value):
        (path := tmp_path / "payment.json").write_bytes(value)
        origin = f"{shop.name}/0/{offset}"
        return cli(app, "dead-letters redrive", "--origin", origin, "--value-file", path, "--yes")

    return redrive


def states(cli, app):
    lines = cli(app, "dead-letters list", "--json").stdout.splitlines()
    return [json.loads(line)["state"] for line in lines]


def test_a_redrive_skips_a_duplicate_and_fails_a_reused_key(shop, app, fail, cli):
    for name, cents in ("a", 100), ("a", 100), ("b", 200), ("b", 999), ("a", 100):
        fail(value=payment(name, cents))
    result = cli(app, "dead-letters redrive", "--yes")
    assert (result.exit_code, result.stdout) == (1, "4 redriven, 1 failed again\n")
    assert "offset 3: KeyReusedError" in result.stderr
    assert states(cli, app) == ["redriven", "redriven", "redriven", "waiting", "redriven"]
    assert shop.effects == [100, 200]


def test_a_skipped_duplicate_does_not_end_a_failure_streak(shop, fail, cli):
    app = with_handler(shop, shop.app())
    streak = {"_id": {"app": shop.name, "topic": shop.name}}
    lengths = []
    for _ in range(2):
        fail(value=payment("a", 100))
        shop.db.saferetry_progress.update_one(streak, {"$set": {"row": 9}}, upsert=True)
        assert cli(app, "dead-letters redrive", "--yes").exit_code == 0
        lengths.append(shop.db.saferetry_progress.find_one(streak).get("row", 0))
    assert lengths == [0, 9]


def test_a_corrected_value_uses_its_key(shop, app, fail, cli, correct):
    fail(value=payment("a", "1,00"))
    fail(value=payment("a", 100))  # the producer's own correction
    assert [correct(app, 0, payment("a", 100)).exit_code for _ in range(2)] == [0, 0]
    assert cli(app, "dead-letters redrive", "--yes").exit_code == 0
    assert shop.effects == [100]


@pytest.mark.parametrize("cents", [100, 999], ids=["a duplicate", "other work"])
def test_a_corrected_value_whose_key_is_used_gives_status_1(shop, app, fail, cli, correct, cents):
    fail(value=payment("a", 100))
    cli(app, "dead-letters redrive", "--yes")
    fail(value=b"{")
    result = correct(app, 1, payment("a", cents))
    assert result.exit_code == 1
    assert "offset 1: KeyReusedError" in result.stderr
    assert states(cli, app) == ["redriven", "waiting"]
    assert correct(app, 1, payment("b", 200)).exit_code == 0
    assert shop.effects == [100, 200]


def test_a_key_that_another_operator_has_just_used_for_this_value_is_no_failure(
    shop, fail, correct, monkeypatch
):
    def overtake(*arguments):
        monkeypatch.setattr(BatchExecutor, "handler_batch", handler_batch)
        queue = open_queue(shop, with_handler(shop, shop.app()))
        queue.correct(*queue.scan(LetterFilter()), payment("a", 100))
        return handler_batch(*arguments)

    fail(value=b"{")
    handler_batch = BatchExecutor.handler_batch
    monkeypatch.setattr(BatchExecutor, "handler_batch", overtake)
    result = correct(with_handler(shop, shop.app()), 0, payment("a", 100))
    assert BatchExecutor.handler_batch is handler_batch
    assert result.exit_code == 0
    assert "KeyReusedError" not in text_of(result)
    assert shop.effects == [100]


@pytest.mark.slow
def test_after_a_seek_a_correction_takes_effect_again_only_under_a_new_name(shop, cli, correct):
    produce_singly(shop, ["{", payment("b", 200).decode()])
    statuses = []
    for name in "payments", "payments", "rebuilt":
        app = with_handler(shop, shop.app(), name=name)
        assert cli(app, "seek", shop.name, "--from", "earliest", "--yes").exit_code == 0
        shop.consume(app)
        statuses.append(correct(app, 0, payment("a", 100)).exit_code)
    assert statuses == [0, 1, 0]
    assert shop.effects == [200, 100, 200, 100]
