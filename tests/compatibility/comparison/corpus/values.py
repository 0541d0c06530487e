"""Each payload as a handler's result, as a published message and as an after-commit argument."""

import itertools

from saferetry import App, MongoClient
from saferetry.testing import drain
from tests.compatibility.comparison.corpus.observations import describe
from tests.compatibility.comparison.corpus.payloads import PAYLOADS
from tests.compatibility.comparison.corpus.runners import SYNC, outcome_of
from tests.compatibility.comparison.corpus.servers import unique_name


def as_result(app, make, annotation, delivered):
    def handler(key) -> annotation:
        return make()

    return handler


def as_message(app, make, annotation, delivered):
    def handler(key):
        app.publish("values", make())

    return handler


def as_after_commit_argument(app, make, annotation, delivered):
    @app.after_commit(name=unique_name())
    def send(payload: annotation):
        delivered.append(describe(payload))

    def handler(key):
        send(make())

    return handler


def undeclared(payload):
    return object


# Each use, with a function that returns the annotation for a payload.
USES = {
    "result": (as_result, undeclared),
    "declared result": (as_result, type),
    "published message": (as_message, undeclared),
    "after-commit argument": (as_after_commit_argument, undeclared),
    "declared after-commit argument": (as_after_commit_argument, type),
}


def observe(servers):
    app = App("values", MongoClient(servers.uri(servers.new_database())))
    for use, payload in itertools.product(USES, PAYLOADS):
        yield (use, payload), SYNC.run(_observe_case(app, *USES[use], PAYLOADS[payload].make))


async def _observe_case(app, use, declare, make):
    delivered = []
    try:
        handler = app.once(key="key", name=unique_name())(
            use(app, make, declare(make()), delivered)
        )
    except Exception as exc:  # noqa: BLE001 - it is an observation
        return {"refused": describe(exc)}
    outcomes = [await outcome_of(handler, "key"), await outcome_of(handler, "key")]
    delivered += [describe(message.value) for message in drain(app)]
    return {"outcomes": outcomes, "delivered": delivered}
