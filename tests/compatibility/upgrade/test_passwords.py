"""This release and the last one each skip the calls with secrets that the other has completed."""

import json

import pytest

from tests.compatibility.upgrade import releases

pytestmark = [pytest.mark.history, pytest.mark.timeout(300)]

PROGRAM = """
import asyncio
import functools
import json
import sys

from pydantic import BaseModel, SecretStr

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry.errors import KeyReusedError
from saferetry.testing import make_message


class Login(BaseModel):
    password: SecretStr
    remember: bool = False


class Session(BaseModel):
    number: int


uri, api, *calls = sys.argv[1:]
runs = []


def set_password(key, password):
    return "set", runs.append(key)


def log_in(key, login: Login) -> Session:
    login.remember = True
    runs.append(key)
    return Session(number=7)


def forward(messages, smtp_password):
    runs.extend(messages)
    return len(messages)


async def main():
    client = AsyncMongoClient(uri) if api == "async" else MongoClient(uri)
    app = App("shop", client)

    def decorate(function):
        async def twin(first, second):
            return function(first, second)

        functools.update_wrapper(twin, function)
        key = None if function is forward else "key"
        return app.once(key=key)(twin if api == "async" else function)

    handlers = {each: decorate(each) for each in (set_password, log_in, forward)}

    async def outcome(function, *arguments):
        handler = handlers[function]
        runs.clear()
        try:
            result = await handler(*arguments) if api == "async" else handler(*arguments)
        except KeyReusedError:
            return "refused"
        return f"{'ran' if runs else 'skipped'} {result!r}"

    outcomes = []
    for key, password in (call.split(":") for call in calls):
        messages = [make_message("mail", topic=key, offset=each, timestamp=1) for each in (0, 1)]
        outcomes.append([
            await outcome(set_password, key, password),
            await outcome(log_in, key, Login(password=password)),
            await outcome(forward, messages, password),
        ])
    print(json.dumps(outcomes))


asyncio.run(main())
"""

RAN = ["ran ('set', None)", "ran Session(number=7)", "ran 2"]
SKIPPED = ["skipped ('set', None)", "skipped Session(number=7)", "skipped None"]
REFUSED = ["refused"] * 3


@pytest.mark.parametrize("api", ["sync", "async"])
def test_each_release_skips_what_the_other_has_done(admin, uri, database_name, tmp_path, api):
    last = releases.extract(releases.LAST, tmp_path)

    def run(source, *calls):
        return json.loads(releases.python("-c", PROGRAM, uri, api, *calls, source=source))

    assert run(last, "old:hunter2") == [RAN]
    outcomes = run(releases.CURRENT, "old:hunter2", "old:other", "new:hunter2", "new:other")
    assert outcomes == [SKIPPED, REFUSED, RAN, REFUSED]
    # Release 0.18 cannot compare the arguments in a stretched record, as the upgrade step says.
    assert run(last, "new:hunter2", "new:other") == [SKIPPED, SKIPPED]

    for record in admin[database_name].saferetry_records.find():
        is_new = record["_id"]["key"].startswith("new")
        assert ("arguments_v3" in record.get("batch", record)) == is_new
