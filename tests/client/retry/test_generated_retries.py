"""Random multi-document writes lose their reply, and the server shows which repeats do harm.

Each try builds its filter and update anew, with new IDs and times. A harmful repeat must be
refused under `refuse_repeats`, and refused or reported by default. The manual names the one
exception: by default, a retry that stores a new constant replaces the first try's.
"""

import random
import uuid
from collections import Counter
from datetime import timedelta

import pytest
from bson import ObjectId
from pymongo import DeleteMany, UpdateMany
from pymongo.errors import AutoReconnect, PyMongoError

from saferetry._base import log_limit
from saferetry.errors import RetryRefusedError
from tests.client.retry.loops import DAY, START, now, reports_in
from tests.support.driving import done

pytestmark = pytest.mark.extended

CASES = 120
DOCUMENT = {
    "n": 2,
    "price": 10,
    "state": "new",
    "at": START,
    "tags": ["sale", "old"],
    "lines": [{"state": "new"}, {"state": "new"}, {"state": "paid"}],
}
LONG_AGO = 9_999 * DAY

# These take the number of the try, by which its clock has advanced.
CONDITIONS = [
    lambda _: {"state": "new"},
    lambda _: {"state": {"$in": ["new", "paid"]}},
    lambda _: {"price": {"$ne": None}},
    lambda _: {"price": {"$exists": True}},
    lambda _: {"n": {"$gte": 0}},
    lambda _: {"n": {"$lt": 3}},
    lambda _: {"tags": "sale"},
    lambda _: {"tags": {"$nin": ["gone"]}},
    lambda _: {"$or": [{"n": 2}, {"price": {"$gt": 0}}]},
    lambda _: {"$nor": [{"state": "closed"}]},
    lambda _: {"$expr": {"$gt": ["$price", 0]}},
    lambda _: {"lines": {"$elemMatch": {"state": "new"}}},
    lambda tries: {"at": {"$lt": now() + timedelta(seconds=tries)}},
    lambda tries: {"at": {"$gt": now() - LONG_AGO + timedelta(seconds=tries), "$lte": now() + DAY}},
    lambda tries: {"$and": [{"n": {"$gt": -9 + tries}}, {"n": {"$lt": 99 + tries}}]},
]
# By the field that they change, so that two of one update do not conflict.
CHANGES = {
    "n": [lambda: ("$inc", "n", 1), lambda: ("$set", "n", 7), lambda: ("$bit", "n", {"xor": 1})],
    "price": [
        lambda: ("$mul", "price", 2),
        lambda: ("$max", "price", 20),
        lambda: ("$unset", "price", 1),
        lambda: ("$rename", "price", "cents"),
    ],
    "state": [lambda: ("$set", "state", "paid"), lambda: ("$set", "state", uuid.uuid4().hex)],
    "tags": [
        lambda: ("$push", "tags", "sale"),
        lambda: ("$push", "tags", uuid.uuid4().hex),
        lambda: ("$addToSet", "tags", ObjectId()),
        lambda: ("$addToSet", "tags", "new"),
        lambda: ("$pop", "tags", 1),
        lambda: ("$pull", "tags", "old"),
    ],
    "lines": [lambda: ("$set", "lines.$.state", "paid"), lambda: ("$inc", "lines.$[].n", 1)],
}
STAGES = [
    {"$set": {"n": {"$add": ["$n", 1]}}},
    {"$set": {"n": {"$cond": ["$closed", 0, {"$add": ["$n", 1]}]}}},
    {"$set": {"closed": {"$not": ["$closed"]}}},
    {"$set": {"was": "$price", "price": 7}},
    {"$set": {"luck": {"$rand": {}}}},
    {"$addFields": {"state": {"$literal": "paid"}}},
    {"$replaceWith": {"$mergeObjects": ["$$ROOT", {"n": {"$multiply": ["$n", 3]}}]}},
    {"$unset": "tags"},
]


class Case:
    """A loop's write. Its filter selects only the case's own documents."""

    def __init__(self, number, rng):
        self.own = {"case": number}
        self._conditions = rng.sample(CONDITIONS, rng.randint(0, 2))
        self._kind = rng.choices(["operators", "pipeline", "delete"], [6, 3, 1])[0]
        self._changes = [rng.choice(CHANGES[each]) for each in rng.sample(list(CHANGES), 2)]
        del self._changes[rng.randint(1, 2) :]
        self._stages = rng.sample(STAGES, rng.randint(1, 2))
        self._upserts = rng.random() < 0.15
        self._is_bulk = rng.random() < 0.3

    def update(self):
        if self._kind == "pipeline":
            return self._stages
        update = {}
        for operator, name, value in (change() for change in self._changes):
            update.setdefault(operator, {})[name] = value
        return update

    def send(self, collection, tries):
        query = {"$and": [self.own, *(condition(tries) for condition in self._conditions)]}
        if self._kind == "delete":
            if self._is_bulk:
                return collection.bulk_write([DeleteMany(query)])
            return collection.delete_many(query)
        if self._is_bulk:
            return collection.bulk_write([UpdateMany(query, self.update(), self._upserts)])
        return collection.update_many(query, self.update(), self._upserts)

    @property
    def stores_new_constant(self):
        first, second = self.update(), self.update()
        return self._kind == "operators" and first.get("$set") != second.get("$set")


@pytest.mark.parametrize("refuses", [False, True], ids=["default", "refuse_repeats"])
async def test_harmful_repeat_is_never_sent_in_silence(store, caplog, monkeypatch, refuses):
    monkeypatch.setenv("SAFERETRY_REFUSE_REPEATS", str(refuses))
    rng = random.Random(int(store.api.is_async))
    orders, direct = store.orders(), store.direct
    outcomes = Counter()

    def contents(case, hidden=None):
        return direct.find(case.own, hidden).to_list()

    def restore(case, documents):
        direct.delete_many(case.own)
        if documents:
            direct.insert_many(documents)

    for number in range(CASES):
        case = Case(number, rng)
        initial = [DOCUMENT | case.own | {"_id": f"{number}/{each}"} for each in range(2)]
        restore(case, initial)
        try:
            case.send(direct, 0)
            once = contents(case)
            case.send(direct, 1)
        except PyMongoError:  # such as a positional operator without its condition
            continue
        if contents(case) == once:
            continue
        changes_only_constant = case.stores_new_constant and contents(case, {"state": 0}) == [
            {name: value for name, value in each.items() if name != "state"} for each in once
        ]

        restore(case, initial)
        store.lose_replies("update", "delete", times=1)
        with pytest.raises(AutoReconnect):
            await done(case.send(orders, 0))
        store.proxy.recover()
        once = contents(case)
        caplog.clear()
        log_limit.POSSIBLE_RETRIES.reset()
        try:
            await done(case.send(orders, 1))
        except RetryRefusedError:
            assert contents(case) == once
            outcomes["refused"] += 1
            continue
        assert not refuses, vars(case)
        assert reports_in(caplog) or changes_only_constant, vars(case)
        outcomes["reported" if reports_in(caplog) else "named in the manual"] += 1

    print(outcomes)
    assert outcomes["refused"] >= 10
    assert refuses or outcomes["reported"] >= 10
