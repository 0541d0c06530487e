"""Where an assigned partition starts, for each combination of offsets in Kafka and MongoDB."""

from __future__ import annotations

from typing import Any

import pytest

from saferetry import events
from saferetry._base.steps import run
from saferetry._worker.consumer.offsets.store import OffsetStore
from saferetry.errors import SafeRetryError
from tests.conftest import RawClient
from tests.support import eventually, fail_command
from tests.support.shop import Shop
from tests.worker.consumer.offsets import (
    OUR_METADATA,
    STALE_METADATA,
    TOOL_METADATA,
    commit_offset,
    mock_shop,
    store_offset,
)

__all__ = ["mock_shop"]

pytestmark = pytest.mark.slow  # starts and stops many consumers


@pytest.mark.parametrize(
    ("stored", "committed", "first", "warning"),
    [
        pytest.param(None, (6, TOOL_METADATA), 6, "6", id="group taken over from another consumer"),
        pytest.param(None, (6, STALE_METADATA), 0, "", id="offset of a deleted topic"),
        pytest.param(4, None, 4, "", id="offset expired in Kafka"),
        pytest.param(4, (4, TOOL_METADATA), 4, "", id="tool committed the same offset"),
        pytest.param(4, (2, OUR_METADATA), 4, "", id="crash before the commit to Kafka"),
        pytest.param(4, (8, OUR_METADATA), 4, "", id="a restored backup"),
        pytest.param(4, (1, TOOL_METADATA), 4, "seek", id="offsets reset backwards"),
        pytest.param(4, (8, TOOL_METADATA), 8, "seek", id="offsets set forwards"),
    ],
)
def test_start_offset_is_resolved_from_mongodb_and_kafka(
    mock_shop: Shop,
    caplog: pytest.LogCaptureFixture,
    stored: int | None,
    committed: tuple[int, str] | None,
    first: int,
    warning: str,
) -> None:
    if stored is not None:
        store_offset(mock_shop, stored)
    if committed is not None:
        commit_offset(mock_shop, *committed)
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    mock_shop.consume(app)
    assert mock_shop.effects == [str(number) for number in range(first, 10)]
    assert warning in caplog.text


@pytest.mark.parametrize("committed", [0, 6])
def test_missing_stored_offset_stops_the_consumer(mock_shop: Shop, committed: int) -> None:
    commit_offset(mock_shop, committed, OUR_METADATA)
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    with pytest.raises(SafeRetryError, match="belongs to another database.*seek"):
        mock_shop.run(app)
    assert mock_shop.effects == []


def move_from_another_cluster(shop: Shop, adopted: range) -> None:
    """Store an offset of another cluster, and those that `seek` set with 3 partitions."""
    document_id = {"app": shop.name, "topic": shop.name, "id": "former", "partition": 0}
    shop.db.saferetry_progress.insert_one({"_id": document_id, "next": 0, "cluster": "old"})
    for partition in adopted:
        collection = shop.db.saferetry_progress
        store = OffsetStore(collection, "mock", shop.name, shop.name, "first", partition)
        store.partition_count = 3
        run(store.overwrite(0))


@pytest.mark.parametrize("adopted", [range(0), range(2)])
def test_move_to_another_cluster_is_refused_until_each_partition_has_an_offset(
    mock_shop: Shop, adopted: range
) -> None:
    move_from_another_cluster(mock_shop, adopted)
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    with pytest.raises(SafeRetryError, match=r"cluster old, not on this one.*`saferetry seek"):
        mock_shop.consume(app)


def test_partition_that_is_added_after_a_move_to_another_cluster_is_consumed(
    mock_shop: Shop,
) -> None:
    move_from_another_cluster(mock_shop, adopted=range(3))
    mock_shop.produce(["added"], partition=3)
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    mock_shop.consume(app)
    assert "added" in mock_shop.effects


def test_group_takeover_survives_a_failed_first_attempt(mock_shop: Shop, admin: RawClient) -> None:
    commit_offset(mock_shop, 6, TOOL_METADATA)
    app = mock_shop.app(handler_retry_ms=500, retry_ms=0)
    mock_shop.add_insert_handler(app)
    with fail_command(admin, app_name=mock_shop.name, commands=["update"], times=2, errorCode=112):
        mock_shop.consume(app)
    assert mock_shop.effects == ["6", "7", "8", "9"]


def test_consumer_started_at_latest_misses_nothing_while_it_is_down(
    mock_shop: Shop,
) -> None:
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    latest: Any = {"auto.offset.reset": "latest"}
    with mock_shop.running(app, **latest):
        eventually(app.partitions)
    mock_shop.produce(["new"])
    mock_shop.consume(app, **latest)
    assert mock_shop.effects == ["new"]


def test_stored_offset_beyond_the_end_of_the_log_stops_the_consumer(mock_shop: Shop) -> None:
    store_offset(mock_shop, 100)
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    with pytest.raises(
        SafeRetryError, match="end at offset 10, but messages up to 100 have been processed"
    ):
        mock_shop.run(app)


def test_messages_deleted_before_processing_are_counted_in_a_warning(
    mock_shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    store_offset(mock_shop, 3)
    for number in range(8):  # the mock keeps 5 MB
        mock_shop.produce([f"{number}" * 900_000])
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    mock_shop.consume(app)
    processed = len(mock_shop.effects)
    assert mock_shop.effects[-1][0] == "7"
    assert f"{18 - 3 - processed} messages were deleted before they were processed" in caplog.text


def test_messages_deleted_before_processing_cause_an_event(mock_shop: Shop) -> None:
    store_offset(mock_shop, 3)
    for number in range(8):
        mock_shop.produce([f"{number}" * 900_000])
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    seen: list[events.Event] = []
    stop = events.listen(seen.append)
    try:
        mock_shop.consume(app)
    finally:
        stop()
    failures = [(event.app, event.error) for event in seen if event.kind == "failed"]
    assert failures == [(app.name, "MessagesDeletedError")]
