"""Release 0.18 and this one run each other's calls and timers, whose arguments go by position."""

import json

import pytest

from tests.compatibility.upgrade import releases

pytestmark = pytest.mark.history

# It runs what is stored, then stores its own calls, and prints what its functions have got.
PROGRAM = """
import asyncio, enum, functools, inspect, json, sys, typing
import pydantic, saferetry, saferetry.testing

uri, key = sys.argv[1:]
got = []
Currency = enum.Enum("Currency", "EUR JPY")
Route = typing.NamedTuple("Route", [("source", str), ("target", str)])

class Mail(pydantic.BaseModel):
    copies: list[str] = []

def note(name, *values):
    got.append(f"{name}{values}")

async def done(result):
    return await result if inspect.isawaitable(result) else result

def calls_of(app, wrap):
    @app.after_commit
    @wrap
    def charge(order, /, PARAMETERS, *, idempotency_key):
        note("charge", order, CENTS)

    @app.timer
    @wrap
    def send(mail: Mail, currency: Currency, *routes: Route, **more):
        note("send", mail.copies, mail.model_fields_set, currency.name, routes, more)

    @app.once(key="key")
    @wrap
    def place(key):
        mail = Mail()
        mail.copies.append("bob")
        charge(7, 500)
        send.after(0, mail, Currency.JPY, Route("a", "b"), day=(1, 2))

    return place

def as_async(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return function(*args, **kwargs)
    return wrapper

async def main():
    for name, client, wrap in [
        ("sync", saferetry.MongoClient(uri), lambda function: function),
        ("async", saferetry.AsyncMongoClient(uri), as_async),
    ]:
        app = saferetry.App(name, client)
        place = calls_of(app, wrap)
        await done(saferetry.testing.drain(app, advance=1))
        await done(place(key))
        await done(client.close())

asyncio.run(main())
print(json.dumps(sorted(got)))
"""

CHARGE = "charge(7, 500)"
SEND = "send(['bob'], set(), 'JPY', (Route(source='a', target='b'),), {'day': (1, 2)})"


def test_each_release_runs_the_others_calls_after_a_renaming_and_an_appended_parameter(
    uri, tmp_path
):
    def deploy(key, source, parameters):
        cents = parameters.partition(",")[0]
        program = PROGRAM.replace("PARAMETERS", parameters).replace("CENTS", cents)
        return json.loads(releases.python("-c", program, uri, key, source=source))

    last = releases.extract("0.18", tmp_path)
    assert deploy("first", last, "amount") == []
    assert deploy("upgrade", releases.CURRENT, "cents, discount=0") == [CHARGE] * 2 + [SEND] * 2
    assert deploy("rollback", last, "amount") == [CHARGE] * 2 + [SEND] * 2
