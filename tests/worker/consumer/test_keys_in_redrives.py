"""A redrive applies a topic's keys as its worker does."""

from collections import Counter

import pytest

from saferetry import header
from saferetry._worker.consumer.admin.redrive import LetterFilter
from saferetry._worker.consumer.offsets.letter_state import RedriveState
from saferetry.errors import KeyReusedError
from tests.support import eventually
from tests.support.service import whole_batches
from tests.worker.consumer.dead_letters import open_queue, produce
from tests.worker.consumer.keyed import MODES, each_mode

__all__ = ["whole_batches"]


@each_mode
@pytest.mark.slow  # starts a worker, and reads its dead letters twice
@pytest.mark.usefixtures("whole_batches")
def test_redrive_skips_used_keys_and_leaves_those_of_failures_free(shop, mode):
    app = shop.app()
    is_broken = True

    def book(cents):
        for each in cents if mode == "list" else [cents]:
            app.client[shop.db.name].effects.insert_one({"cents": each})
            if each < 0 or (is_broken and each > 10):
                raise ValueError

    book.__annotations__["cents"] = list[int] if mode == "list" else int
    options = {"key": header("id"), "same": ("cents",), "max_consecutive_failures": None}
    app.topic(shop.name, dead_letters=shop.dead, **options, **MODES[mode])(book)
    # All but the last message fail, and that one uses the key of an earlier one.
    log = [("a", 11), ("b", 12), ("c", -1), ("a", 11), ("c", 13), ("d", 14), ("d", 1)]
    for key, cents in log:
        produce(shop, b"%d" % cents, headers={"id": key})
    with shop.running(app) as run:
        settled = {"next": len(log), "dead": None}
        eventually(lambda: run.done() or shop.db.saferetry_progress.find_one(settled))

    is_broken = False
    queue = open_queue(shop, app)
    errors = {}
    entries = list(queue.scan(LetterFilter()))
    list(queue.redrive(entries, lambda entry, exc: errors.update({entry.record.offset: type(exc)})))
    assert errors == {2: ValueError, 5: KeyReusedError}
    assert sorted(each["cents"] for each in shop.db.effects.find()) == [1, 11, 12, 13]
    assert [each["_id"]["key"] for each in shop.db.saferetry_records.find().sort("_id")] == [
        *"abcd"
    ]
    states = Counter(entry.state for entry in queue.scan(LetterFilter()))
    assert states == {RedriveState.REDRIVEN: 4, RedriveState.WAITING: 2}
