"""A topic with `key=` works beside the last release's nested `@app.once` of its name."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.compatibility.upgrade import releases

pytestmark = [pytest.mark.history, pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = """
import json
import sys
import time

from pydantic import BaseModel

from saferetry import App, MongoClient
from saferetry.testing import feed, make_message

uri, release, partition, first, last, workers = sys.argv[1:]
client = MongoClient(uri)
db = client.get_default_database()
app = App("billing", client)


class Payment(BaseModel):
    id: str
    cents: int


class Receipt(BaseModel):
    id: str


def write(payment):
    db.ledger.insert_one({"id": payment.id, "release": release})


if release == "last":

    @app.once(key="payment.id")
    def book(payment: Payment) -> RESULT:
        write(payment)
        return RETURNED

    @app.topic("payments", max_batch_size=5, dead_letters="dead")
    def on_payment(payment: Payment):
        book(payment)

else:

    @app.topic(
        "payments", max_batch_size=5, dead_letters="dead",
        key="payment.id", same=("payment.cents",), name="book",
    )
    def on_payment(payment: Payment):
        write(payment)


db.started.insert_one({"workers": workers})
while db.started.count_documents({"workers": workers}) < int(workers):
    time.sleep(0.01)
payments = [Payment(id=f"p{number}", cents=500) for number in range(int(first), int(last))]
messages = [make_message(each, partition=int(partition)) for each in payments]
letters = feed(app, "payments", *messages)
print(json.dumps([type(letter.exception).__name__ for letter in letters]))
"""


@pytest.mark.parametrize(
    ("result", "returned"), [("None", "None"), ("Receipt", "Receipt(id=payment.id)")]
)
def test_no_key_takes_effect_twice(uri, admin, database_name, tmp_path, result, returned):
    sources = {"last": releases.extract(releases.LAST, tmp_path), "current": releases.CURRENT}
    script = tmp_path / "billing.py"
    script.write_text(PROGRAM.replace("RESULT", result).replace("RETURNED", returned))
    ledger = admin[database_name].create_collection("ledger")

    def consume(release, *arguments):
        arguments = (uri, release, *map(str, arguments))
        return json.loads(releases.python(str(script), *arguments, source=sources[release]))

    assert consume("last", 0, 0, 4, 1) == []
    assert consume("current", 0, 2, 8, 1) == []
    with ThreadPoolExecutor() as pool:
        old = pool.submit(consume, "last", 0, 6, 40, 2)
        assert consume("current", 1, 6, 40, 2) == []
    assert old.result() == []
    assert sorted(row["id"] for row in ledger.find()) == sorted(f"p{each}" for each in range(40))
    assert ledger.distinct("release", {"id": {"$in": ["p2", "p3"]}}) == ["last"]
    assert ledger.distinct("release", {"id": {"$in": ["p6", "p7"]}}) == ["current"]
