"""Arguments with a message's names keep their fingerprints, and their services are not copied."""

import os
from dataclasses import dataclass, field
from functools import cached_property

from saferetry import App, MongoClient
from saferetry.testing import make_message

client = MongoClient(os.environ["MONGODB_URI"])
db = client.get_default_database()
app = App("forum", client)


@dataclass
class Post:
    parsed: str | None = None

    @cached_property
    def topic(self):
        self.parsed = "news"
        return self.parsed


@dataclass
class ChatLine(Post):
    raw_message: str = "hello"


@dataclass
class Forwarded:
    raw_message: Post = field(default_factory=Post)


class Tracker:
    def __deepcopy__(self, memo):
        print("the tracker was copied")
        return Tracker()


@dataclass
class Job:
    raw_message: object
    tracker: Tracker


@app.once(key="key", name="store")
def store(key, item):
    db.items.insert_one({"_id": key})


for item in (Post(), ChatLine(), Forwarded(), Job(make_message("1", offset=1, timestamp=1), Tracker())):
    store(type(item).__name__, item)
print(sorted(record["arguments"].hex() for record in db.saferetry_records.find()))
