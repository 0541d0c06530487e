"""A user's tests, which `test_summary.py` runs with pytest-rerunfailures."""

from enum import StrEnum

import pytest
import requests

from saferetry import App
from saferetry.testing import MockClient, feed

Name = StrEnum("Name", "SHOP REGISTER")

client = MockClient()
db = client.test
app = App(Name.SHOP, client)
seen = set()


@app.once(key="name", name=Name.REGISTER)
def register(name):
    if name not in seen:
        seen.update([name])  # with `add`, the decorator would refuse the handler
        db[name].insert_one({})


@app.once(key="key")
def reward(key):
    db.points.insert_one({})


class Ledger:
    @app.once(key="key", name="ledger.book")
    def book(self, key):
        reward(key)
        requests.post("http://127.0.0.1/entries", timeout=5)  # request


class Sales(Ledger):
    pass


@App("billing", client).once(key="key", name="register")
def namesake(key):
    db.accounts.insert_one({})


@app.topic("orders", on_failure=lambda failure: db.parked.insert_one({}).acknowledged)
def notify(message):
    raise LookupError


for number in range(60):

    @app.once(key="key", name=f"unused_{number:02}")
    def unused(key):
        db.unused.insert_one({})


@pytest.fixture(scope="session")
def customer(request):
    register(request.param)


@pytest.fixture
def late_customer():
    yield
    register("teardown")


def test_call():
    register("call")


@pytest.mark.parametrize("customer", ["setup"], indirect=True)
def test_setup(customer):
    pass


def test_teardown(late_customer):
    pass


@pytest.mark.parametrize("customer", ["skipped"], indirect=True)
def test_skipped(customer):
    pytest.skip()


@pytest.mark.xfail
@pytest.mark.parametrize(
    ("customer", "passes"), [("xfailed", False), ("xpassed", True)], indirect=["customer"]
)
def test_expected(customer, passes):
    assert passes


def test_flaky_but_correct(request, requests_mock):
    requests_mock.post("http://127.0.0.1/entries")
    Sales().book(7)
    feed(app, "orders", b"7")
    assert request.node.execution_count == 2
