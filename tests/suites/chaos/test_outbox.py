"""A slice of the long suite `chaos-outbox`, and a check that it would notice damage."""

from collections import Counter
from functools import partial

import pytest

from tests.suites.chaos import outbox_timers
from tests.suites.chaos.forwarding import OutputDamage, compare
from tests.suites.chaos.outbox import outbox_servers
from tests.suites.chaos.outbox_calls import Webhooks, webhook_of
from tests.suites.chaos.outbox_faults import kill_relay, suspend_relay
from tests.suites.chaos.outbox_worker import AFTER_COMMIT, BEFORE_COMMIT


@pytest.mark.slice
@pytest.mark.apache_kafka
@pytest.mark.timeout(800)
def test_messages_are_forwarded_once_and_in_order_through_faults():
    faults = [partial(kill_relay, AFTER_COMMIT), partial(suspend_relay, BEFORE_COMMIT)]
    with outbox_servers("replica-set") as run:
        report, uncommitted = run("batch", 2_000, faults)
    assert report.passed, str(report)
    assert uncommitted.doubled, "no fault has struck an open Kafka transaction"


def test_each_kind_of_damage_to_the_output_is_counted():
    seen = [
        {"_id": name, "partition": 0, "offset": offset}
        for name, offset in [("a", 0), ("c", 2), ("b", 1), ("c", 2), ("rolled back", 3)]
    ]
    damage = compare(Counter({0: 4, 1: 1}), {"a", "b", "c", "d"}, seen)
    assert damage == OutputDamage(missing=2, doubled=1, out_of_order=1, phantom=1)
    assert OutputDamage(phantom=1)


@pytest.mark.parametrize(
    ("offsets", "damage"),
    [
        ([0, 1, 2, 1, 2], OutputDamage()),
        ([0, 1, 2, 1], OutputDamage(out_of_order=1)),
        ([0, 2, 1, 2], OutputDamage(out_of_order=1)),
        ([0, 0, 1, 2], OutputDamage(doubled=1)),
    ],
)
def test_an_allowed_copy_must_keep_the_order(offsets, damage):
    seen = [{"_id": str(offset), "partition": 0, "offset": offset} for offset in offsets]
    assert compare(Counter({0: 3}), set("012"), seen, {(0, 1), (0, 2)}) == damage


def test_each_kind_of_damage_to_the_webhooks_is_reported():
    effects = [{"_id": f"effect-{offset}", "offset": offset} for offset in (0, 10, 20, 30)]
    webhooks = Webhooks()
    healthy, gone, seconds, date = map(webhook_of, effects)
    for name in (healthy, gone, gone, seconds, seconds, date, "healthy/rolled-back"):
        webhooks.answer(name)
    assert webhooks.errors(effects, [], lost_leases=1) == [
        "1 calls were not delivered",
        "1 calls were made for a rolled-back attempt",
        "1 calls are missing from the parked ones, or remain without cause",
        "2 calls came against the partner's will",
    ]


def test_each_kind_of_damage_to_the_timers_is_reported():
    firings = [
        {"effect": effect, "link": link, "lateness": lateness}
        for effect, link, lateness in [("a", 0, 0), ("a", 1, -0.1), ("a", 1, 1), ("undone", 0, 0)]
    ]
    assert outbox_timers.errors([{"_id": "a", "offset": 10}], firings) == [
        "1 timers have not fired",
        "1 timers took effect again",
        "1 timers were set by a rolled-back attempt",
        "1 timers fired early",
    ]
