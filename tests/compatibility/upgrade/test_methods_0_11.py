"""The records that release 0.11 has stored for methods are honoured.

They come from the program below, as `sinks.py` with the arguments `URI 0.11 2`.
"""

from tests.compatibility import fixtures
from tests.compatibility.upgrade import releases

PROGRAM = """
import sys
from dataclasses import dataclass
from prometheus_client import Summary
from saferetry import App, MongoClient
from saferetry.testing import make_message

uri, release, count = sys.argv[1:]
app = App("methods", MongoClient(uri))
db = app.client.get_database()
timed = Summary("seconds", "Time").time()
timed_if_possible = timed if release == "current" else lambda method: method

def store(sink, method):
    db.effects.insert_one({"by": f"{type(sink).__name__}.{method}"})

class Sink:
    def __init__(self):
        self.db = db

    @timed_if_possible
    @app.once()
    def plain(self, message):
        store(self, "plain")

    @app.once(same=("message",))
    def listed(self, message):
        store(self, "listed")

    @timed
    @app.once(same=("message",))
    def shared(self, message):
        store(self, "shared")

class Tax(Sink): ...

@dataclass
class Rule:
    rate: int = 5

    @timed
    @app.once()
    def apply(self, message):
        store(self, "apply")

class Discount(Rule): ...

for offset in range(int(count)):
    message = make_message("book", offset=offset, timestamp=1)
    for method in (Sink().plain, Tax().plain, Tax().listed, Tax().shared, Discount().apply):
        method([message] if offset % 2 else message)
"""


def test_what_the_release_has_done_is_skipped(mongod, admin, tmp_path, request):
    database = admin["methods"]  # the records name it
    request.addfinalizer(lambda: admin.drop_database(database))
    uri = f"mongodb://127.0.0.1:{mongod.port}/{database.name}?directConnection=true"
    database.saferetry_records.insert_many(fixtures.load("methods_0_11")["saferetry_records"])
    script = tmp_path / "sinks.py"
    script.write_text(PROGRAM)

    releases.python(str(script), uri, "current", "4")

    # Each of the five methods gets four messages, of which the release has processed two.
    totals = database.effects.aggregate([{"$sortByCount": "$by"}])
    assert [each["count"] for each in totals] == [2] * 5
