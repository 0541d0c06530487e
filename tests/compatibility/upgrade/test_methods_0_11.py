"""The records that release 0.11 has stored for methods are honoured."""

import pytest

from tests.compatibility.upgrade import releases

pytestmark = pytest.mark.history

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


def test_what_the_release_has_done_is_skipped(uri, admin, database_name, tmp_path):
    sources = {"0.11": releases.extract("0.11", tmp_path), "current": releases.CURRENT}
    script = tmp_path / "sinks.py"
    script.write_text(PROGRAM)
    effects = admin[database_name].effects

    for name, count in [("0.11", 2), ("current", 4)]:
        releases.python(str(script), uri, name, str(count), source=sources[name])

        totals = effects.aggregate([{"$sortByCount": "$by"}])
        assert [each["count"] for each in totals] == [count] * 5
