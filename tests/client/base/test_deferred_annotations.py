"""Annotations that cannot be evaluated at decoration work as they do in a plain function.

A module may have them without `from __future__ import annotations` (PEP 649).
"""

from __future__ import annotations

import importlib
import sys
import textwrap

import pytest

from saferetry.errors import ConfigurationError
from saferetry.testing import feed, make_message
from tests.support import random_name

PRELUDE = """
import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING

from saferetry import App
from saferetry.testing import MockClient

if TYPE_CHECKING:
    from collections.abc import Sequence
    from decimal import Decimal as Hidden

    from saferetry import Failure, Message

app = App(__name__, MockClient("mongodb://localhost/shop"))
seen = []

@dataclass
class Order:
    cents: int
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Import a program that follows the prelude."""
    name = random_name("program").replace("-", "_")
    monkeypatch.syspath_prepend(tmp_path)

    def load_program(source):
        (tmp_path / f"{name}.py").write_text(PRELUDE + textwrap.dedent(source))
        importlib.invalidate_caches()
        return importlib.import_module(name)

    yield load_program
    sys.modules.pop(name, None)


def test_once_takes_a_handler_and_a_key_function_with_hidden_names(load):
    program = load("""
        def key_of(request: Hidden) -> Hidden:
            return request

        @app.once(key=key_of)
        def place(request: Hidden) -> Order:
            seen.append(request)
            return Order(5)
    """)
    assert [program.place("a"), program.place("a")] == [program.Order(5)] * 2
    assert program.seen == ["a"]


def test_result_is_rebuilt_as_the_class_that_was_being_defined(load):
    program = load("""
        @dataclass
        class Account:
            cents: int

            @app.once(key="request")
            def deposit(self, request: Hidden) -> Account:
                seen.append(request)
                return Account(self.cents + 1)
    """)
    account = program.Account(1)
    assert [account.deposit("a"), account.deposit("a")] == [program.Account(2)] * 2
    assert program.seen == ["a"]


def test_on_failure_and_a_wrapped_handler_may_have_hidden_names(load):
    program = load("""
        def traced(function):
            @functools.wraps(function)
            def wrapper(*args: Hidden, **kwargs: Hidden) -> Hidden:
                return function(*args, **kwargs)
            return wrapper

        def reject(failure: Failure) -> Order:
            return Order(0)

        @app.once(on_failure=reject)
        @traced
        def place(message: Message[Hidden], price: Hidden | None = None) -> Order:
            seen.append(message.value())
            raise ValueError
    """)
    message = make_message(b"a")
    assert [program.place(message), program.place(message)] == [program.Order(0)] * 2
    assert program.seen == [b"a"]


def test_after_commit_function_gets_its_typed_argument_beside_a_hidden_one(load):
    program = load("""
        from saferetry.testing import drain

        @app.after_commit
        def notify(order: Order, note: Hidden) -> Hidden:
            seen.append((order, note))

        @app.once(key="request")
        def place(request):
            notify(Order(5), "urgent")

        place("a")
        drain(app)
    """)
    assert program.seen == [(program.Order(5), "urgent")]


@pytest.mark.parametrize(
    ("options", "annotation", "order"),
    [
        ("", "Order", "argument"),
        ("", "Message[Order]", "argument.value()"),
        ("batch=True", "Sequence[Order]", "argument[0]"),
        ("batch=True", "list[Message[Order]]", "argument[0].value()"),
        ("value=decode", "Message[Hidden]", "argument.value()"),
    ],
)
def test_topic_decodes_by_an_annotation_beside_hidden_names(load, options, annotation, order):
    program = load(f"""
        def decode(payload: Hidden) -> Hidden:
            return Order(5)

        @app.topic("orders", {options})
        def handle(argument: {annotation}) -> Hidden:
            seen.append({order})
    """)
    feed(program.app, "orders", b'{"cents": 5}')
    assert program.seen == [program.Order(5)]


def test_hidden_payload_type_is_refused_whatever_the_handler_is_called(load):
    with pytest.raises(ConfigurationError, match="'Hidden' is not defined.*TYPE_CHECKING"):
        load("""
            @app.topic("orders")
            def on_kafka_message(order: Hidden): ...
        """)


def test_class_with_a_hidden_field_type_may_be_a_decoded_value(load):
    program = load("""
        class Price:
            amount: Hidden

            def __init__(self, amount: Hidden) -> None:
                self.amount = amount

        def checked(function):
            @functools.wraps(function)
            def wrapper(price):
                return function(Price(price.amount))
            return wrapper

        @app.topic("prices", value=Price)
        @checked
        def handle(price: Price):
            seen.append(price.amount)
    """)
    feed(program.app, "prices", b"5")
    assert program.seen == [b"5"]
