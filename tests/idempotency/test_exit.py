"""`sys.exit` in a handler rolls its writes back, which only saferetry's warning shows."""

import sys

import pytest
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

    with pytest.raises(SystemExit):
        await done(import_prices("2027-01"))
    assert await done(prices.count_documents({})) == 0
    assert caplog.text.count(WARNING) == int(writes)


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
