"""The stretched fingerprints of calls with secrets, and the secrets that each fixed value has.

`fixed_stretched_records.json` holds what release 0.19 makes of them, under one salt and one nonce.
After adding a value, write the file again on Python 3.15, and check that it only gains lines:

    python -m tests.handlers.identity.fixed_stretched_records
"""

import contextlib
import hashlib
import json
from pathlib import Path
from unittest import mock

from pydantic import Secret, SecretBytes, SecretStr

from saferetry._base.steps import run
from saferetry._handlers.idempotency.handler import Handler
from saferetry.errors import ConfigurationError
from tests.handlers.identity.fixed_records import as_in_table, consumed
from tests.handlers.identity.fixed_values import VALUES
from tests.handlers.identity.secret_calls import Change, Login

TABLE = Path(__file__).with_suffix(".json")
SALT = bytes(range(16))
NONCE = bytes(range(16, 32))


def _handler(key="key", same=None):
    def pay(key=None, messages=None, item=None, password=None): ...

    return Handler(pay, key=key, same=same, name="pay", retry_on=(), on_failure=None)


def _identity(arguments, same=None):
    return _handler(same=same).identify("shop", "1", None, {"key": 1, **arguments})


def _finished(identity):
    with (
        mock.patch("saferetry._handlers.identity.stretching.salt_for", return_value=SALT),
        mock.patch("saferetry._handlers.identity.stretching.os", urandom=lambda _: NONCE),
    ):
        run(identity.finish(None))
    return identity


def call_record(*, same=None, after=None, **arguments):
    identity = _identity(arguments, same)
    identity.after_call = after and (lambda: _identity(after))
    fields = _finished(identity).record_fields
    del fields["function"]
    return fields


def _batch_field(**arguments):
    def pay(messages, password): ...

    handler = Handler(pay, key=None, name="pay", retry_on=(), on_failure=None)
    handler.expect_messages()
    batch = handler.batch_in({"messages": [consumed()], **arguments})
    identity, _ = handler.identify_batch("shop", None, batch, ())
    return next(_finished(identity).new_records())["batch"]


def _secrets_of(**arguments):
    """Return the secrets of the exact and of the normal form, which decide the two keys."""
    exact = _identity(arguments).fingerprint
    forms = (exact, exact.normal or exact)
    return [" ".join(sorted({each.hex() for each in form.details.secrets})) for form in forms]


def _in_one_hash(text):
    return text and hashlib.sha256(text.encode()).hexdigest()[:16]


USES = {
    "secrets in an argument": lambda value: _secrets_of(item=value),
    "secrets in a password": lambda value: _secrets_of(password=value),
    "secrets in a declared one": lambda value: _secrets_of(item=Secret[object](value)),
}

SHAPES = {
    "password": lambda: call_record(item="ann", password="hunter2"),
    "password beyond ASCII": lambda: call_record(password="contraseña"),
    "password of 31 characters": lambda: call_record(password="ñ" * 31),
    "password of 32 characters": lambda: call_record(password="x" * 32),
    "SecretStr": lambda: call_record(item=SecretStr("hunter2")),
    "SecretBytes": lambda: call_record(item=SecretBytes(b"hunter2")),
    "secret number": lambda: call_record(item=Secret[int](1234)),
    "several secrets": lambda: call_record(item={SecretStr("b"), SecretStr("a")}, password="b"),
    "model's field": lambda: call_record(item=Login(password="hunter2")),
    "dataclass's field": lambda: call_record(item=Change(b"hunter2")),
    "path in same": lambda: call_record(item={"password": "hunter2"}, same=("item.password",)),
    "changed by the handler": lambda: call_record(
        item=Login(password="hunter2"), after={"item": Login(user="bob", password="hunter2")}
    ),
    "beside a message": lambda: call_record(item=consumed(), password="hunter2"),
    "beside a batch": lambda: _batch_field(password="hunter2"),
}


def _beside_a_password(value):
    stretched = call_record(item=value, password="hunter2")["arguments_v3"]
    return {name: part for name, part in stretched.items() if name not in ("salt", "nonce")}


def row_of(value):
    """Return a value's row, which has a cell for each use, unless it is refused."""
    row = {}
    with contextlib.suppress(ConfigurationError):
        row["beside a password"] = _beside_a_password(value)
        row |= {use: [*map(_in_one_hash, make(value))] for use, make in USES.items()}
    return as_in_table(row)


def _write_table():
    rows = {f"shape: {name}": as_in_table(make()) for name, make in SHAPES.items()}
    rows |= {f"value: {name}": row_of(value) for name, value in VALUES.items()}
    lines = (f"{json.dumps(name)}: {json.dumps(row)}" for name, row in rows.items())
    TABLE.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    _write_table()
