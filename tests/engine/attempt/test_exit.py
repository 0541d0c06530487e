"""`sys.exit` in a handler rolls its writes back, which its status and a warning show."""

import signal
import sys
from functools import partial

import click
import pytest
import typer
from pymongo.monitoring import CommandListener

from saferetry import App, MongoClient
from tests.support.driving import done

WARNING = "import_prices: ended by sys.exit; its writes were rolled back"


@pytest.mark.parametrize("writes", [True, False])
async def test_an_exit_warns_if_it_loses_writes(api, mongod, database_name, caplog, writes):
    client = api.client(mongod.uri)
    prices = client[database_name].prices

    @App("shop", client, database=database_name).once(key="month", name="import_prices")
    @api.function
    async def import_prices(month):
        await done(prices.insert_one({"month": month}) if writes else prices.find_one())
        sys.exit(0)

    with pytest.raises(SystemExit) as raised:
        await done(import_prices("2027-01"))
    assert raised.value.code == int(writes)
    assert await done(prices.count_documents({})) == 0
    assert caplog.text.count(WARNING) == int(writes)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("given", "status"), [(None, 1), (0, 1), (3, 3), ("no file", "no file")])
async def test_an_exit_that_loses_writes_is_a_failure(service, is_nested, given, status):
    @service.once()
    async def save(key):
        await service.insert(key)
        sys.exit(given)

    @service.once()
    async def run(key):
        await done(save(key))

    with pytest.raises(SystemExit) as raised:
        await done((run if is_nested else save)("k"))
    assert (raised.value.code, service.stored()) == (status, [])


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("kind", [typer.Exit, click.exceptions.Exit], ids=["Typer", "Click"])
@pytest.mark.parametrize(("writes", "given", "status"), [(True, 0, 1), (True, 3, 3), (False, 0, 0)])
async def test_so_is_the_exit_of_a_command(service, *, is_nested, kind, writes, given, status):
    @service.once()
    async def save(key):
        if writes:
            await service.insert(key)
        raise kind(given)

    @service.once()
    async def run(key):
        await done(save(key))

    with pytest.raises(kind) as raised:
        await done((run if is_nested else save)("k"))
    assert (raised.value.exit_code, service.stored()) == (status, [])


def stop(number, frame):
    del number, frame
    sys.exit(0)


def stop_once(number, _frame):
    signal.signal(number, signal.SIG_IGN)
    sys.exit(0)


@pytest.mark.parametrize("on_signal", [stop, stop_once, partial(lambda *_: sys.exit(0), "loop")])
async def test_a_shutdown_by_a_signal_keeps_its_status(service, on_signal):
    @service.once()
    async def save(key):
        await service.insert(key)
        signal.raise_signal(signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, on_signal)
    try:
        with pytest.raises(SystemExit) as raised:
            await done(save("k"))
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert (raised.value.code, service.stored()) == (0, [])


class ExitAtCommit(CommandListener):
    """Acts like a signal handler that runs as the commit's reply arrives."""

    def started(self, event):
        pass

    failed = started

    def succeeded(self, event):
        if event.command_name == "commitTransaction":
            sys.exit(0)


def test_an_exit_during_the_commit_claims_no_rollback(mongod, admin, database_name, caplog):
    with MongoClient(mongod.uri, event_listeners=[ExitAtCommit()]) as client:

        @App("shop", client, database=database_name).once(key="month")
        def import_prices(month):
            client[database_name].prices.insert_one({"month": month})

        with pytest.raises(SystemExit):
            import_prices("2027-01")
    assert admin[database_name].prices.count_documents({}) == 1
    assert "rolled back" not in caplog.text


class RerunException(BaseException):
    """Like Streamlit's, which its runner takes for a request, and not for a failure."""


@pytest.mark.parametrize(("ending", "warnings"), [(RerunException, 1), (KeyboardInterrupt, 0)])
async def test_a_frameworks_control_flow_warns_too(service, caplog, ending, warnings):
    @service.once()
    async def save(key):
        await service.insert(key)
        raise ending

    with pytest.raises(ending):
        await done(save("k"))
    assert service.stored() == []
    assert caplog.text.count(f"ended by {ending.__name__}; its writes were rolled back") == warnings
