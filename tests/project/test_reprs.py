"""What `repr` and `help` show of the public objects: their names, and no address or secret."""

import inspect
import pydoc
import re
from dataclasses import dataclass

from saferetry import App, MongoClient, Settings
from saferetry.kafka import Budget, PollBudget

app = App("test_reprs")


@app.once(key="order")
def refund(order): ...


@app.topic("orders")
def on_order(message): ...


@app.after_commit
def mail(order): ...


@dataclass
class Gateway:
    token: str

    @app.once(key="order")
    def charge(self, order): ...


def test_app_shows_its_name_and_nothing_of_its_client():
    with MongoClient("mongodb://user:secret@127.0.0.1:1/shop", connect=False) as client:
        assert repr(App("billing", client)) == "<App 'billing'>"


def test_decorated_function_shows_its_name():
    for function in (refund, on_order, mail):
        assert repr(function) == f"<{__name__}.{function.__name__}, decorated by saferetry>"


def test_method_shows_nothing_of_its_object():
    for method in (Gateway.charge, Gateway("secret").charge):
        assert repr(method) == f"<{__name__}.Gateway.charge, decorated by saferetry>"


def test_budgets_show_their_time():
    assert repr(Budget(2.5, clock=lambda: 0.0)) == "<Budget with 2.5 s left>"
    shown = repr(PollBudget(300_000, 100))
    assert shown == "PollBudget(max_poll_interval_ms=300000, max_poll_records=100)"


def test_help_shows_the_documented_arguments_of_settings():
    names = list(inspect.signature(Settings).parameters)
    assert names[:3] == ["retry_ms", "handler_retry_ms", "socket_timeout_ms"]
    assert Settings(**{name: getattr(Settings(), name) for name in names}) == Settings()
    shown = pydoc.plain(pydoc.render_doc(Settings))
    assert re.search(r"Settings\([\s|]*\*,[\s|]*retry_ms", shown)  # Python 3.13 wraps the line


def test_subclass_of_settings_shows_its_own_arguments_too():
    @dataclass(frozen=True, kw_only=True)
    class Regional(Settings):
        region: str = "eu"

    assert {"handler_retry_ms", "region"} <= inspect.signature(Regional).parameters.keys()
