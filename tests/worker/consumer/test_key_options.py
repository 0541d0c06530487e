"""A wrong use of a topic's `key=` is refused when the handler is defined."""

from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field

from saferetry import App, Message, header
from saferetry._worker.registry import registry_of
from saferetry.errors import ConfigurationError
from saferetry.testing import make_message
from tests.support import random_name

KEYED = {"key": "order.id", "same": ()}


class Order(BaseModel):
    id: str
    cents: int


def takes_value(order: Order): ...
def takes_tombstones(order: Order | None): ...
def takes_tombstones_in_list(order: list[Order | None]): ...
def takes_message(order: Message[Order]): ...
def takes_raw(order): ...
def takes_more(order: Order, tenant="a"): ...
async def awaited(order): ...


@pytest.fixture
def app():
    return App(random_name("app"))


@pytest.mark.parametrize(
    ("function", "options", "problem"),
    [
        (takes_value, {**KEYED, "transaction": False}, "key .* remove transaction=False"),
        (takes_value, {"same": ()}, r"same applies to idempotency keys.* add key=\.\.\."),
        (takes_value, {"name": "orders"}, "name applies to idempotency keys"),
        (takes_value, {"keep_days": 3}, "keep_days applies to idempotency keys"),
        (takes_value, {"key": "order.id"}, "key needs same="),
        (takes_value, {**KEYED, "same": "order.cents"}, "same is a tuple of paths"),
        (takes_value, {**KEYED, "same": (len,)}, "same is a tuple of paths"),
        (takes_value, {**KEYED, "same": ("cents",)}, "same names 'cents', which is not a param"),
        (takes_value, {**KEYED, "key": "id"}, "key names 'id', which is not a parameter"),
        (takes_value, {**KEYED, "key": ""}, "key is a parameter's name or a function"),
        (takes_value, {**KEYED, "key": ()}, "key is a parameter's name or a function"),
        (takes_value, {**KEYED, "key": ["order.id"]}, "key is a parameter's name or a function"),
        (takes_value, {**KEYED, "key": awaited}, "function in key must be a plain function"),
        (takes_value, {**KEYED, "same": awaited}, "function in same must be a plain function"),
        (takes_value, {**KEYED, "same": lambda a, b: a + b}, "function in same .* one argument"),
        (takes_value, {**KEYED, "key": header}, r"key=saferetry\.header\(\"...\"\)"),
        (takes_value, {**KEYED, "name": ""}, "name must be a string"),
        (takes_value, {**KEYED, "keep_days": 0.5}, "keep_days is a whole number"),
        (takes_more, {**KEYED, "key": "tenant"}, "key names 'tenant', which is not a parameter"),
        (takes_raw, KEYED, "takes messages, and a path in key cannot"),
        (takes_message, KEYED, "takes messages, and a path in key cannot"),
        (takes_message, {"key": header("id"), "same": ("order",)}, "a path in same cannot"),
        (takes_tombstones, KEYED, r"accepts tombstones.* key=saferetry\.header"),
        (takes_tombstones, {**KEYED, "key": lambda order: order.id}, "accepts tombstones"),
        (takes_tombstones_in_list, {**KEYED, "batch": True}, "accepts tombstones"),
    ],
)
def test_unsuitable_options_are_refused(app, function, options, problem):
    with pytest.raises(ConfigurationError, match=problem):
        app.topic("orders", **options)(function)
    assert not registry_of(app).topics


class Refund(BaseModel):
    order: Order | None
    details: dict

    @property
    def reference(self): ...


class Open(BaseModel, extra="allow"): ...


@dataclass
class Parcel:
    id: str


@dataclass
class Defaulted:
    code: str = Field(min_length=1)
    id: UUID = field(default_factory=uuid4)
    number: int = 0
    reference: str | None = None


@dataclass
class Computed:
    def __post_init__(self):
        self.id = "a"


def taking(annotation):
    def handle(event): ...

    handle.__annotations__["event"] = annotation
    return handle


@pytest.mark.parametrize(
    ("annotation", "options", "problem"),
    [
        (Order, {"key": "event.Id"}, "key names 'event.Id', but Order has no 'Id'.* id, cents"),
        (Order, {"same": ("event.cent",)}, "same names 'event.cent', but Order has no 'cent'"),
        (list[Parcel], {"key": "event.idd", "batch": True}, "Parcel has no 'idd'"),
        (Refund, {"key": "event.order.idd"}, "Order has no 'idd'"),
        (Order | Refund, {"key": "event.idd"}, r"Order \| Refund has no 'idd'"),
        (Refund, {"key": "event.order"}, 'a whole model: name its ID, as in "event.order.id"'),
        (Order, {"key": "event"}, "a whole model"),
        (Defaulted, {}, "Defaulted has a default for it.* remove the default"),
        (Defaulted, {"key": "event.number"}, "Defaulted has a default for it"),
    ],
)
def test_path_that_does_not_fit_the_payloads_type_is_refused(app, annotation, options, problem):
    with pytest.raises(ConfigurationError, match=problem):
        app.topic("orders", **{"key": "event.id", "same": (), **options})(taking(annotation))


@pytest.mark.parametrize(
    ("annotation", "path"),
    [
        (Refund, "event.reference"),
        (Refund, "event.details.anything"),
        (Order | Refund, "event.order.id"),
        (Defaulted, "event.code"),
        (Defaulted, "event.reference"),
        (Open, "event.id"),
        (Computed, "event.id"),
        (dict, "event.id"),
        (str, "event"),
    ],
)
def test_path_that_a_payload_may_have_is_accepted(app, annotation, path):
    app.topic("orders", key=path, same=(path, "event"))(taking(annotation))
    assert len(registry_of(app).topics) == 1


@pytest.mark.parametrize("name", ["", None, b"id"])
def test_header_needs_a_name(name):
    with pytest.raises(ConfigurationError, match="header takes a header's name"):
        header(name)


@pytest.mark.parametrize("topic_comes_first", [True, False])
@pytest.mark.parametrize(
    ("topic", "name", "remedy"),
    [("orders", "place", "remove that decorator"), ("place", None, "another name=")],
)
def test_name_of_a_once_function_is_refused(app, topic_comes_first, topic, name, remedy):
    def place(order_id): ...

    first = lambda: app.once(key="order_id")(place)  # noqa: E731
    second = lambda: app.topic(topic, name=name, **KEYED)(takes_value)  # noqa: E731
    if topic_comes_first:
        first, second = second, first
    first()
    with pytest.raises(ConfigurationError, match=rf"@app\.once function.* {remedy}"):
        second()


def test_topics_function_may_be_called_like_its_keys(app):
    @app.topic("orders", **KEYED)
    def orders(order: Order): ...

    assert [topic.keys.name for topic in registry_of(app).topics] == ["orders"]


def test_direct_call_is_refused(app):
    on_order = app.topic("orders", **KEYED)(takes_value)
    with pytest.raises(ConfigurationError, match=r"cannot be called directly.* saferetry.testing"):
        on_order(make_message(Order(id="a", cents=1)))
