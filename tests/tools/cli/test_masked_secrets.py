"""The commands print no secret of a result or an argument, while the program still gets it."""

import json
from dataclasses import dataclass

import pytest
from pydantic import BaseModel, RootModel, Secret, SecretBytes, SecretStr

from saferetry.testing import drain
from tests.tools.cli.inspected import REFERENCE, app, expose
from tests.tools.cli.runner import run_cli

__all__ = ["app", "expose"]

MASK = "**********"
TOKEN = SecretStr("s3cret")


class Login(BaseModel):
    user: str
    token: SecretStr


class Card(BaseModel):
    number: Secret[dict[str, str]]


@dataclass
class Keys:
    keys: list[SecretBytes]


CASES = {
    "alone": (SecretStr, TOKEN, MASK),
    "model": (Login, Login(user="ann", token=TOKEN), {"user": "ann", "token": MASK}),
    "generic": (Card, Card(number={"pan": "s3cret"}), {"number": MASK}),
    "dataclass": (Keys, Keys([SecretBytes(b"s3cret")]), {"keys": [MASK]}),
    "tuple": (tuple[dict[str, SecretStr], int], ({"token": TOKEN}, 201), [{"token": MASK}, 201]),
    "key": (dict[SecretStr, int], {TOKEN: 1}, {MASK: 1}),
    "root": (RootModel[set[SecretStr]], RootModel[set[SecretStr]]({TOKEN}), [MASK]),
}


@pytest.mark.parametrize("case", CASES)
def test_a_secret_is_masked_only_for_the_commands(app, database_name, case):
    annotation, value, shown = CASES[case]
    received = []

    @app.after_commit
    def send(argument: annotation):
        received.append(argument)

    @app.once(key="key")
    def log_in(key) -> annotation:
        send(value)
        return value

    received += [log_in("k"), log_in("k")]
    answer = json.loads(run_cli("records", "show", REFERENCE, "log_in", "k", "--json").stdout)
    assert answer["records"][0]["result"] == shown
    assert MASK in run_cli("records", "show", REFERENCE, "log_in", "k").stdout

    outbox = app.client[database_name].saferetry_outbox
    outbox.update_one({}, {"$rename": {"due": "parked"}})
    assert json.loads(run_cli("calls", "list", REFERENCE, "--json").stdout)["args"] == [shown]
    app.retry_parked()
    drain(app)
    assert received == [value] * 3
