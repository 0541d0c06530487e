"""Runs the manual's large job as it is printed, and the faults that it must survive."""

import datetime as dt
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import urlencode
from uuid import UUID

from bson import Binary, Decimal128, Int64, MaxKey, ObjectId, Timestamp
from bson.binary import UuidRepresentation

from tests.support import Fault, eventually
from tests.support.manual import BLOCK, ROOT

PAGE = (ROOT / "docs/bulk-writes.md").read_text(encoding="utf-8")
(RECIPE,) = (text for _, title, text in BLOCK.findall(PAGE) if title == "prices.py")
(DIVISION,) = (text for _, title, text in BLOCK.findall(PAGE) if title == "divide.py")
# The control is one write with plain PyMongo. It has no socket timeout, because it cannot retry
# after one, and its reply may wait for a whole second copy or for a busy machine.
PLAIN = """
import sys

from pymongo import MongoClient

client = MongoClient("mongodb://localhost:27017/shop?replicaSet=rs0")
client.shop.products.update_many({}, {"$inc": {"cents": int(sys.argv[2])}})
"""
PRODUCTS = 4500  # five ranges
PRICE = 100
RISE = 50

# Each is a command, and how many of them pass first. The server runs it, and the job is killed.
KILLS = {
    "a range's commit": ("commitTransaction", 2),
    "a range's update": ("update", 2),
    "a range's record": ("insert", 3),
    "the scan": ("getMore", 0),
    "the plan's insert": ("insert", 0),
    "the plan's commit": ("commitTransaction", 0),
}


def edited(old, new):
    """Return the recipe with a change, for a control."""
    assert old in RECIPE
    return RECIPE.replace(old, new)


def ids_of_many_types():
    """Return so many `_id`s of each type that a range ends among them."""
    makers = [
        lambda n: n + 0.5,
        lambda n: Int64(2**40 + n),
        lambda n: Decimal128(f"-{n}.25"),
        lambda n: f"${n}",  # a field's path, unless it is marked as a literal
        lambda n: {"tenant": n % 7, "sku": n},
        lambda n: n.to_bytes(4),
        lambda n: Binary.from_uuid(UUID(int=n)),
        lambda n: Binary.from_uuid(UUID(int=n), UuidRepresentation.JAVA_LEGACY),
        lambda n: ObjectId(n.to_bytes(12)),
        lambda n: dt.datetime(2027, 1, 1, tzinfo=dt.UTC) + dt.timedelta(milliseconds=n),
        lambda n: Timestamp(1, n),
    ]
    return [None, True, MaxKey(), *(make(n) for make in makers for n in range(1000))]


class Job:
    """The recipe as a program on a test's database, which it reaches through a proxy."""

    def __init__(self, folder, database, proxy, **login):
        self.products = database.products
        self.proxy = proxy
        self._script = folder / "prices.py"
        self._name = database.name
        options = urlencode({"authSource": "admin"} if login else {"directConnection": "true"})
        user = f"{login['username']}:{login['password']}@" if login else ""
        self._address = f"{user}127.0.0.1:{proxy.port}/{database.name}?{options}"
        self.use(RECIPE)

    def use(self, source):
        source = source.replace("localhost:27017/shop?replicaSet=rs0", self._address)
        self._script.write_text(source.replace("client.shop.", f"client.{self._name}."))

    def stock(self, ids=range(0, 10 * PRODUCTS, 10)):
        self.products.insert_many(
            {"_id": each, "k": number % 200, "cents": PRICE} for number, each in enumerate(ids)
        )

    def prices(self):
        return Counter(each["cents"] for each in self.products.find())

    @contextmanager
    def started(self, name="spring", cents=RISE):
        command = [sys.executable, self._script, name, str(cents)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as process:
            try:
                yield process
            finally:
                process.kill()

    def attempt(self, *arguments):
        """Run the job, and return its exit status, output and errors."""
        with self.started(*arguments) as process:
            output, errors = process.communicate()
        return process.returncode, output, errors

    def run(self, *arguments):
        """Run the job, which must succeed, and return the lines of its output."""
        status, output, errors = self.attempt(*arguments)
        assert status == 0, errors
        return output.splitlines()

    def divide(self):
        """Run the manual's program that divides the ranges after the finished ones."""
        script = self._script.with_name("divide.py")
        script.write_text(DIVISION)
        subprocess.run([sys.executable, script, "spring"], check=True)

    def kill_at(self, command, skip):
        """Run the job until the server has executed a command, whose reply it never gets."""

        def kill():
            process.kill()

        self.proxy.arm(command=command, skip=skip, on_hit=kill)
        with self.started() as process:
            _, errors = process.communicate()
        assert process.returncode < 0, errors
        self.proxy.recover()

    def run_with_lost_replies(self):
        """Lose two replies in a row to each kind of write, and rerun the job after an error."""
        sent = Counter()

        def script(command, _frame):
            sent[command] += 1
            is_write = command in ("update", "insert", "commitTransaction")
            return Fault() if is_write and sent[command] in (1, 2, 5) else None

        self.proxy.follow(script)
        assert any(self.attempt()[0] == 0 for _ in range(3))

    def run_with_overtaking_copy(self):
        """Run a whole second copy while the first waits for the reply to its first update."""
        second = []
        self.proxy.arm(
            command="update", mode="delay_reply", on_hit=lambda: second.append(self.attempt())
        )
        self.run()
        eventually(lambda: second)
        ((status, _, errors),) = second
        assert status == 0, errors

    def race(self, copies=3):
        """Start several copies at the same time."""
        with ThreadPoolExecutor(copies) as pool:
            for copy in [pool.submit(self.run) for _ in range(copies)]:
                copy.result()
