"""A service written for 0.16, whose results and after-commit arguments lose something in plain BSON.

Stored documents name this module and its functions: do not move or rename any of them.
"""

import datetime as dt
from zoneinfo import ZoneInfo

from pydantic import BaseModel, SecretStr

from saferetry import App
from tests.compatibility.handlers_0_2 import DATABASE, executions
from tests.compatibility.outbox_0_3 import call_provider

app = App("clinic", database=DATABASE)

SLOT = (dt.datetime(2026, 3, 1, 8, 0, 0, 123456, ZoneInfo("Asia/Tokyo")), 402)


class Login(BaseModel):
    token: SecretStr


def write(key):
    executions.append("sync")
    return app.client[DATABASE].effects.insert_one({"_id": key})


@app.after_commit
def remind(slot, login: Login, *, room, idempotency_key=""):
    call_provider("remind", idempotency_key, slot, login, room)


@app.once(key="key")
def book(key):
    write(key)
    return {"slots": [SLOT]}


@app.once(key="key")
def register(key):
    return write(key)


@app.once(key="key")
def log_in(key) -> Login:
    write(key)
    return Login(token="s3cret")


@app.once(key="key")
def confirm(key):
    remind(SLOT, Login(token="s3cret"), room=("east", 4))


CALLS = {
    "tuple with an exact time": lambda: book("booking-1"),
    "write result": lambda: register("patient-1"),
    "masked secret": lambda: log_in("login-1"),
}
