"""Work that 0.5 or a later release finished is skipped, and its records still tell other work from it."""

import pytest

from saferetry import AsyncMongoClient
from saferetry.errors import KeyReusedError
from tests.compatibility import handlers_0_4
from tests.compatibility import handlers_0_5 as service
from tests.compatibility.handlers_0_2 import confluent_message
from tests.compatibility.handlers_0_3 import describe
from tests.compatibility.handlers_0_5 import sent
from tests.compatibility.harness.record_fixtures import database, no_executions_yet
from tests.compatibility.harness.release import each_release_since, releases_since

__all__ = ["database", "no_executions_yet"]

RESULTS = {release: dict(release.load()["results"]) for release in releases_since("0.5")}
CALLS = [(release, name) for release, results in RESULTS.items() for name in sorted(results.keys() - {"async"} | release.calls.keys())]

release = each_release_since("0.5")


@pytest.mark.parametrize(("release", "name"), CALLS, indirect=["release"], ids=str, scope="module")
def test_a_finished_call_is_skipped_and_returns_the_same_value_and_type(release, name):
    assert describe(release.calls[name]()) == RESULTS[release][name]
    assert service.executions == []


async def test_finished_async_calls_are_skipped(release, mongod):
    async with AsyncMongoClient(mongod.uri) as client:
        handlers_0_4.connect_async(client)
        assert describe(await handlers_0_4.async_calls()) == RESULTS[release]["async"]
    assert service.executions == []


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: service.under_own_key("order-7", sent(2, timestamp=1)), id="producer's duplicate"),
        pytest.param(lambda: service.changing_its_message(sent(1, b"used up")), id="message as the handler left it"),
        pytest.param(lambda: service.comparing_nothing(sent(1, b"pen")), id="value that is not compared"),
        pytest.param(lambda: handlers_0_4.with_changed_argument({"number": 7, "status": "paid"}), id="argument as the handler left it"),
        pytest.param(lambda: handlers_0_4.on_batch(handlers_0_4.polled(2, 3, 4)), id="batch that is cut differently"),
    ],
)
def test_an_equivalent_call_is_skipped(call):
    call()
    assert service.executions == []


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: service.under_own_key("order-7", sent(2, b"pen")), id="another message"),
        pytest.param(lambda: service.under_own_key("order-7", sent(1, timestamp=1)), id="recreated topic"),
        pytest.param(lambda: service.comparing_nothing(sent(1, timestamp=1)), id="recreated topic, nothing compared"),
        pytest.param(lambda: service.changing_its_message(sent(1, b"pen")), id="neither form of a changed message"),
        pytest.param(lambda: handlers_0_4.on_batch([confluent_message(2, b"pen")]), id="message of a batch"),
    ],
)
def test_different_work_under_a_stored_key_is_refused(call):
    with pytest.raises(KeyReusedError):
        call()
    assert service.executions == []
