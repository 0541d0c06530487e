"""A key's path may lead through the properties of a mapping, such as Powertools' records."""

from collections import defaultdict

import pytest
from aws_lambda_powertools.utilities.data_classes.sqs_event import SQSRecord

from tests.support.driving import done


class Event(defaultdict):
    @property
    def id(self):
        return "property"


RECORD = {"messageId": "m-1", "body": '{"order": "o-1"}'}


@pytest.mark.parametrize(
    ("record", "path", "key"),
    [
        (SQSRecord(RECORD), "record.message_id", "m-1"),
        (SQSRecord(RECORD), "record.json_body.order", "o-1"),
        (Event(None, id="item"), "record.id", "item"),
        (Event(lambda: "default"), "record.id", "default"),
    ],
)
async def test_a_property_serves_only_if_there_is_no_item(service, record, path, key):
    @service.once(key=path, same=())
    async def handle(record):
        await service.insert(1)

    for _ in range(2):
        await done(handle(record))
    assert service.runs == 1
    assert service.records.distinct("_id.key") == [key]


@pytest.mark.parametrize("name", ["items", "receipt_handle"], ids=["method", "failing property"])
async def test_a_missing_item_is_named(service, name):
    @service.once(key=f"record.{name}")
    async def handle(record): ...

    with pytest.raises(TypeError, match=f"the SQSRecord has no '{name}'"):
        await done(handle(SQSRecord(RECORD)))
