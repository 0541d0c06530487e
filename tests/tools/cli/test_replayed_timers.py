"""What a replay does to timers, on which the advice of `seek` and of the recovery page rests."""

import json

import pytest

from saferetry.testing import drain
from tests.tools.cli.repairs import Movement, room
from tests.tools.cli.shop_commands import cli, text_of

__all__ = ["cli", "room"]

pytestmark = pytest.mark.extended

HOUR = 3600


class Billing:
    """Three orders have each set a timer for their invoice, and are then rewound."""

    def __init__(self, room, key):
        self._room = room
        self._key = key
        self._deploy()
        room.send("abc")
        room.work()
        room.forget("--from", 0)
        self._deploy()

    def _deploy(self):
        room = self._room
        app = room.app = room.shop.app()

        @app.timer(key=self._key)
        def invoice(order: str):
            room.book(order, "invoice")

        @app.topic(room.shop.name, key="movement.id", same=())
        def accept(movement: Movement):
            invoice.after(HOUR, movement.id)

        @app.once(key="order")
        def cancel(order: str):
            invoice.cancel(order)

        self.cancel = cancel

    def discard_timers(self):
        room = self._room
        listed = room.cli(room.app, "calls list", "--scheduled", "--json").stdout.splitlines()
        ids = [json.loads(line)["id"] for line in listed]
        result = room.cli(room.app, "calls discard", "--scheduled", "--yes", *ids)
        assert "discarded: 3." in text_of(result)

    def pass_an_hour(self):
        drain(self._room.app, advance=HOUR + 60)

    def invoices_after_replay(self):
        self._room.work()
        self.pass_an_hour()
        return "".join(each[0] for each in self._room.effects)


@pytest.mark.parametrize(("key", "invoices"), [(None, "aabbcc"), ("order", "abc")])
def test_a_replay_doubles_a_waiting_timer_unless_it_has_a_key(room, key, invoices):
    assert Billing(room, key).invoices_after_replay() == invoices


def test_a_timer_with_a_key_fires_twice_if_it_is_due_before_the_replay_replaces_it(room):
    billing = Billing(room, "order")
    billing.pass_an_hour()
    assert billing.invoices_after_replay() == "aabbcc"


@pytest.mark.parametrize("key", [None, "order"])
def test_each_timer_fires_once_if_the_first_ones_are_discarded(room, key):
    billing = Billing(room, key)
    billing.discard_timers()
    billing.pass_an_hour()
    assert billing.invoices_after_replay() == "abc"


def test_a_replay_sets_a_timer_that_other_code_has_cancelled_since(room):
    billing = Billing(room, "order")
    billing.cancel("b")
    assert billing.invoices_after_replay() == "abc"
