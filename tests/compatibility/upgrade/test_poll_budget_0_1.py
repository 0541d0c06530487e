"""`PollBudget` and the poll settings mean to a program of release 0.1 what they meant there."""

import pytest

import saferetry
from saferetry import Settings, errors
from saferetry.kafka import PollBudget
from tests.compatibility.upgrade import releases
from tests.support import fail_command
from tests.support.driving import done

pytestmark = releases.uses_deprecated_api


@pytest.mark.parametrize("source", ["client", "settings", "environment"])
def test_strict_refuses_a_consumer_that_commits_automatically(source, monkeypatch):
    with saferetry.MongoClient(connect=False, saferetry=Settings(strict=True)) as client:
        options = {"client": {"client": client}, "settings": {"settings": Settings(strict=True)}}
        if source == "environment":
            monkeypatch.setenv("SAFERETRY_STRICT", "1")
        PollBudget.from_config({"enable.auto.commit": False}, **options.get(source, {}))
        with pytest.raises(errors.ConfigurationError, match="enable.auto.commit"):
            PollBudget.from_config({"group.id": "billing"}, **options.get(source, {}))


def test_a_budget_allows_max_executions_if_they_fit():
    assert PollBudget(3_000_000, 1, settings=Settings(max_executions=8)).executions == 8


@pytest.mark.parametrize("source", ["start", "settings"])
async def test_a_poll_does_not_limit_what_runs_outside_a_record(
    service, admin, monkeypatch, source
):
    poll = PollBudget(10_000, 1_000)
    if source == "start":
        poll.start()
    else:
        monkeypatch.setenv("SAFERETRY_MAX_POLL_INTERVAL_MS", "10")
        service.connect()

    @service.api.function
    async def recover(failure):
        await service.insert("recovered")

    @saferetry.handler(recoverer=recover)
    @service.api.function
    async def pay(order):
        raise KeyError

    @service.api.function
    async def transfer(session):
        await done(service.db.c.insert_one({"_id": "transferred"}, session=session))

    slow = {"commands": ["insert"], "blockConnection": True, "blockTimeMS": 100}
    session = service.client.start_session()
    try:
        with fail_command(admin, app_name=service.app.name, **slow):
            await done(pay("a"))
            await done(session.with_transaction(transfer))
    finally:
        poll.stop()
        await done(session.end_session())
    assert service.stored() == ["recovered", "transferred"]


@pytest.mark.usefixtures("driven_clock")
def test_a_record_gets_its_even_share_and_no_reserve():
    poll = PollBudget(300_000, 500)

    @saferetry.handler(budget=poll)
    def seconds_for(order):
        return saferetry.current_record().remaining()

    poll.start()
    try:
        assert seconds_for("a") == pytest.approx(0.54)
    finally:
        poll.stop()
