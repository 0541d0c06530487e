"""Stores and reads values of which plain BSON loses something. It runs on either release.

Its arguments are a URI, and "drain" if it is to run the after-commit calls.
"""

import datetime as dt
import json
import sys
from zoneinfo import ZoneInfo

from pydantic import BaseModel, SecretStr

from saferetry import App, MongoClient
from saferetry.testing import drain

client = MongoClient(sys.argv[1])
database = client.get_default_database()
app = App("shop", client)
seen = {}


class Login(BaseModel):
    token: SecretStr


@app.after_commit
def notify(slot, login: Login):
    database.effects.insert_one({"of": "notify"})
    seen["notify"] = [repr(slot), login.token.get_secret_value()]


@app.once(key="key")
def book(key):
    database.effects.insert_one({"of": "book"})
    slot = (dt.datetime(2026, 3, 1, 8, 0, 0, 123456, ZoneInfo("Asia/Tokyo")), 402)
    notify(slot, Login(token="s3cret"))
    return slot


@app.once(key="key")
def bill(key, slot):
    database.effects.insert_one({"of": "bill"})


@app.once(key="key")
def write(key):
    return database.effects.insert_one({"_id": 7, "of": "write"})


@app.once(key="key")
def log_in(key) -> Login:
    database.effects.insert_one({"of": "log_in"})
    return Login(token="s3cret")


seen["book"] = repr(book("k"))
bill("k", book("k"))  # one handler's result is another's argument
seen["write"] = repr(write("k"))
seen["log_in"] = log_in("k").token.get_secret_value()
if sys.argv[2:] == ["drain"]:
    drain(app)
print(json.dumps(seen))
