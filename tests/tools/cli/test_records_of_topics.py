"""`saferetry records` for the keys of a topic."""

import json
import math

import pytest

from saferetry.testing import feed
from tests.tools.cli.inspected import REFERENCE, app, expose
from tests.tools.cli.runner import run_cli
from tests.worker.consumer.keyed import Payment, payment

__all__ = ["app", "expose"]


@pytest.fixture
def booked(app):
    ids = []

    @app.topic("payments", key=("payment.account", "payment.id"), same=(), keep_days=math.inf)
    def on_payment(payment: Payment):
        ids.append(payment.id)

    feed(app, "payments", payment("p1"), payment("p2"), payment("p1"))
    return ids


def show(*arguments):
    result = run_cli("records", "show", REFERENCE, *arguments, "--json")
    assert result.exit_code == 0, result.exception
    return json.loads(result.stdout)


@pytest.mark.usefixtures("booked")
@pytest.mark.parametrize("name", ["on_payment", "payments"])
def test_key_is_found_under_the_functions_name_and_the_topics(name):
    answer = show(name, "a", "p2")
    [record] = answer["records"]
    assert answer["state"] == "completed"
    assert (record["message"], record["expires"]) == ("payments/0/1", None)
    text = " ".join(run_cli("records", "show", REFERENCE, name, "a", "p2").stdout.split())
    assert "expires never message payments/0/1" in text.replace(": ", " ")


@pytest.mark.usefixtures("booked")
def test_unused_key_and_a_position_get_their_own_answers():
    answer = show("on_payment", "a", "p3")
    assert answer["state"] == "unknown"
    assert "keep_days is inf" in answer["notes"][0]
    answer = show("on_payment", "payments/0/2")
    assert answer["state"] == "passed"
    assert "unless it was a duplicate" in answer["notes"][0]


def test_forgotten_key_takes_effect_again(app, booked):
    result = run_cli("records", "forget", REFERENCE, "on_payment", "a", "p1", "--yes")
    assert "Records deleted: 1." in result.stdout
    feed(app, "payments", payment("p1"), payment("p2"))
    assert booked == ["p1", "p2", "p1"]
    result = run_cli("records", "forget", REFERENCE, "on_payment", "a", "p3", "--yes")
    assert "There is no record to forget." in result.stdout
