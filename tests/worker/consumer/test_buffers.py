"""The buffers of all partitions share one limit."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from saferetry._worker.consumer.processing.buffer import MessageBuffer
from tests.support import eventually
from tests.support.group import TIMEOUT, numbers
from tests.support.shop import Shop


@pytest.mark.apache_kafka
def test_stalled_partitions_neither_exceed_the_limit_nor_starve_another(
    open_shop: Callable[..., Shop], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "saferetry._worker.consumer.processing.buffer._POOL_MESSAGES", 100, raising=False
    )
    buffers = []

    class Observed(MessageBuffer):
        def __init__(self) -> None:
            super().__init__()
            buffers.append(self)

    monkeypatch.setattr("saferetry._worker.consumer.processing.partition.MessageBuffer", Observed)
    shop = open_shop(partitions=5)
    app = shop.app()

    @app.topic(shop.name, retry_on=TimeoutError)
    def add(message) -> None:
        if message.partition() > 0:
            raise TimeoutError
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    for partition in range(1, 5):
        shop.produce(range(100), partition)
    with shop.running(app):
        eventually(lambda: sum(map(bool, buffers)) >= 4, TIMEOUT)
        shop.produce(range(100))
        eventually(lambda: shop.effects == numbers(100), TIMEOUT)
        assert sum(map(len, buffers[-5:])) <= 200
