"""Which edits of a timer's key function make a worker derive the stored keys again."""

from functools import lru_cache, partial
from operator import attrgetter

import pytest

from saferetry._worker.outbox.calls.key_digest import digest_of


def prefixed(prefix):
    return lambda order: f"{prefix}/{order}"


class Keys:
    def __call__(self, order):
        return order.id

    def by_number(self, order):
        return order.number


def compiled(source):
    return eval(source)  # noqa: S307 - the formatter would change the layout of plain code


CHANGES = {
    "attribute": (lambda order: order.id, lambda order: order.number),
    "item": (lambda order: order["id"], lambda order: order["number"]),
    "index": (lambda parts: parts[0], lambda parts: parts[1]),
    "slice": (lambda order: order[:8], lambda order: order[:12]),
    "operator": (lambda order: order // 10, lambda order: order % 10),
    "parameter": (lambda order, user: order, lambda order, user: user),
    "order": (lambda order, user: (order, user), lambda order, user: (user, order)),
    "nested": (lambda items: min(i.id for i in items), lambda items: min(i.sku for i in items)),
    "default": (lambda order, kind="a": (kind, order), lambda order, kind="b": (kind, order)),
    "closure": (prefixed("order"), prefixed("invoice")),
    "wrapped": (lru_cache(lambda order: order), lru_cache(lambda order: order.lower())),
    "partial": (partial(Keys.by_number, "a"), partial(Keys.by_number, "b")),
    "attrgetter": (attrgetter("id"), attrgetter("number")),
    "object": (Keys(), Keys().by_number),
    "builtin": (str, repr),
    "tuple": (lambda order: order.id, lambda order: (order.id,)),
    "text": (lambda order, user: (order, user), lambda order, user: f"{order}{user}"),
    "template": ("{}".format, "order-{}".format),
}


@pytest.mark.parametrize(("former", "present"), CHANGES.values(), ids=CHANGES)
def test_a_change_alters_the_digest(former, present):
    assert digest_of(former) != digest_of(present)


def test_the_layout_does_not_count():
    source = "( lambda order , user : ( order if user else 'none' , user ) )"
    assert digest_of(compiled(source)) == digest_of(compiled(source.replace(" ", "\n")))


def test_the_digest_is_the_same_in_each_python_and_each_release():
    """Otherwise an upgrade would park the timers of a key function that reads a tenant."""
    key_of = compiled(
        "lambda order, user: (tenant.get(''), user or 'none', order.lines[-1].id % 16, True,"
        " order['id'][:300], f'{user:>8}/', tuple(part for part in order.parts), [*order])"
    )
    assert digest_of(key_of) == "68c8121497c3a3f2"
