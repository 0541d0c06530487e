"""Small programs that combine one of our decorators, a way to define a callable, and a neighbour.

Each is compiled from text, so that its decorators are applied with `@`, as a user's are.
"""

import functools
import inspect
import textwrap
from dataclasses import dataclass, replace

import prometheus_client
import pydantic
import tenacity
from opentelemetry.sdk.trace import TracerProvider

from saferetry import App
from saferetry.testing import AsyncMockClient, MockClient, drain, feed_async, make_message
from tests.support import random_name
from tests.support.driving import done

JOBS = ("book", "spam", "pen")
OURS = {
    "key": "app.once(key='job', {same})",
    "message": "app.once({same})",
    "poll": "app.once({same})",
    "topic": "app.topic('jobs')",
    "after_commit": "app.after_commit",
}
_SUBCLASSES = """
class Sales(Sink): ...
class Tax(Sink): ...
targets = [Sales().handle, Tax().handle]
"""
# The text before a definition, its first parameter, and the text after it.
DEFINITIONS = {
    "function": ("if True:", "", "targets = [handle]"),
    "closure": ("def create():", "", "    return handle\ntargets = [create()]"),
    "static method": ("class Sink:\n    @staticmethod", "", "targets = [Sink().handle]"),
    "class method": ("class Sink:\n    @classmethod", "cls", _SUBCLASSES),
    "method": ("class Sink:", "self", "targets = [Sink().handle]"),
    "subclasses": ("class Sink:", "self", _SUBCLASSES),
    "subclasses with same=": ("class Sink:", "self", _SUBCLASSES),
    "dataclasses": ("@dataclass\nclass Sink:\n    limit: int = 5", "self", _SUBCLASSES),
    "dataclasses with a service": (
        "@dataclass\nclass Sink:\n    mailer: object = object()",
        "self",
        _SUBCLASSES,
    ),
}


def text_of(job):
    if isinstance(job, list):
        (job,) = job
    return job if isinstance(job, str) else job.value().decode()


def drop_spam(function):
    """A filter, whose absence shows in the data."""

    def wrapper(*args):
        return None if text_of(args[-1]) == "spam" else function(*args)

    async def async_wrapper(*args):
        return await done(wrapper(*args))

    is_async = inspect.iscoroutinefunction(function)
    return functools.wraps(function)(async_wrapper if is_async else wrapper)


_SECONDS = prometheus_client.Summary("seconds", "A handler's time", registry=None)
_TRACER = TracerProvider(shutdown_on_exit=False).get_tracer("jobs")
NEIGHBOURS = {
    "wraps": lambda: drop_spam,
    "tenacity": lambda: tenacity.retry(stop=tenacity.stop_after_attempt(2), reraise=True),
    "timer": _SECONDS.time,
    "span": lambda: _TRACER.start_as_current_span("handle"),
    "validate_call": lambda: pydantic.validate_call,
}


@dataclass(frozen=True)
class Wiring:
    """A program.

    Attributes:
        position: the neighbour's, which is "above", "below", "inside" or "gone".
        is_protected: False for the oracle, which lacks our decorator.
        calls_methods: whether our decorator is on a function that calls the methods.
    """

    ours: str
    definition: str
    neighbour: str
    position: str
    is_async: bool
    is_protected: bool = True
    calls_methods: bool = False

    def source(self):
        before, first, after = DEFINITIONS[self.definition]
        define, wait = ("async def", "await") if self.is_async else ("def", "")
        ours = "@" + OURS[self.ours].format(same="same=('job',)" * ("same=" in self.definition))
        owner = {"": "None", "cls": "cls.__name__", "self": "type(self).__name__"}[first]
        lines = [
            "@neighbour()" if self.position == "above" else "",
            ours if self.is_protected and not self.calls_methods else "",
            "@neighbour()" if self.position == "below" else "",
            f"{define} handle({first}{', ' if first else ''}job):",
            "    with neighbour():" if self.position == "inside" else "    if True:",
            f"        {wait} rows.insert_one(dict(job=text_of(job), owner={owner}))",
        ]
        source = [before, textwrap.indent("\n".join(filter(None, lines)), "    "), after]
        if self.calls_methods:
            source += [
                "methods = targets",
                ours,
                f"{define} call_methods(job):",
                f"    for method in methods: {wait} method(job)",
                "targets = [call_methods]",
            ]
        source += ["@app.once(key='job')", f"{define} place(job): {wait} targets[0](job)"]
        return "\n".join(source)


# The edit for which each piece of advice asks.
ADVICE = {
    "put @app.once first": {"position": "below"},
    "move it below": {"position": "below"},
    "with retry_on=": {"position": "gone"},
    "`with` block inside": {"position": "inside"},
    "a function that calls it": {"calls_methods": True},
}


def follow(wiring, message):
    """Return the program after the edit that a message recommends first."""
    offered = [advice for advice in ADVICE if advice in message]
    assert offered, f"{wiring}: {message}"
    edited = replace(wiring, **ADVICE[min(offered, key=message.index)])
    assert edited != wiring, f"{wiring} has followed this already: {message}"
    return edited


async def run(wiring):
    """Deliver each job twice, or once to the oracle, and return the stored rows."""
    client = AsyncMockClient() if wiring.is_async else MockClient()
    app = App(random_name("app"), client, database="shop")
    program = {
        "__name__": app.name,
        "app": app,
        "dataclass": dataclass,
        "neighbour": NEIGHBOURS[wiring.neighbour],
        "rows": client.shop.rows,
        "text_of": text_of,
    }
    exec(compile(wiring.source(), "wiring.py", "exec"), program)
    if wiring.is_protected and wiring.ours == "topic":
        await feed_async(app, "jobs", *JOBS)  # the stored offset rules out a second delivery
    elif wiring.is_protected and wiring.ours == "after_commit":
        for job in JOBS * 2:
            await done(program["place"](job))
        await done(drain(app))
    else:
        for job in JOBS * (2 if wiring.is_protected else 1):
            message = make_message(job, offset=JOBS.index(job), timestamp=1)
            argument = {"message": message, "poll": [message]}.get(wiring.ours, job)
            for target in program["targets"]:
                await done(target(argument))
    return await done(client.shop.rows.find({}, {"_id": 0}).to_list())
