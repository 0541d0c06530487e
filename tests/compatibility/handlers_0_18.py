"""A service written for 0.18, with results behind a `type` alias, sentinels, template strings and passwords.

Stored documents name this module and its functions: do not move or rename any of them.
"""

from pydantic import BaseModel, SecretStr
from pydantic_core import MISSING

from saferetry import App
from tests.compatibility.handlers_0_2 import DATABASE, executions

app = App("members", database=DATABASE)


class Accepted(BaseModel):
    member: str


class Declined(BaseModel):
    member: str


type Decision = Accepted | Declined


class Patch(BaseModel):
    email: str | MISSING | None = MISSING


class Account(BaseModel):
    password: str
    pin: SecretStr


def write(key):
    executions.append("sync")
    app.client[DATABASE].effects.insert_one({"_id": key})


@app.once(key="key")
def decide(key) -> Decision:
    write(key)
    return Declined(member=key)


@app.once(key="key")
def update(key, patch: Patch) -> str | MISSING:
    write(key)
    return patch.email


@app.once(key="key")
def greet(key, template):
    write(key)


@app.once(key="key")
def set_password(key, password):
    write(key)


@app.once(key="key")
def open_account(key, account: Account):
    write(key)


def greeting(name):
    return t"Hello, {name}"


CALLS = {
    "member of an alias": lambda: decide("application-1"),
    "sentinel": lambda: update("patch-1", Patch()),
    "template string": lambda: greet("greeting-1", greeting("north")),
    "password": lambda: set_password("password-1", "hunter2"),
    "secrets in a model": lambda: open_account("account-1", Account(password="hunter2", pin="1234")),
}
