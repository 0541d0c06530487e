"""`@app.topic`: each message, through each decoder, for each annotation."""

import itertools
from typing import Any

from saferetry import App, Message
from tests.compatibility.comparison.corpus.annotations import ANNOTATIONS, DECODERS, MESSAGES
from tests.compatibility.comparison.corpus.calls import confluent_message
from tests.compatibility.comparison.corpus.observations import describe
from tests.compatibility.comparison.corpus.runners import ASYNC, SYNC, crash_of, outcome_of, worker
from tests.compatibility.comparison.corpus.servers import unique_name
from tests.compatibility.comparison.corpus.topics import GROUP_SETTINGS, wait_until_consumed

# How the parameter is declared, how the handler gets at the value, and whether it takes a list.
FORMS = {
    "value": (lambda declared: declared, lambda value: value, False),
    "message": (lambda declared: Message[declared], lambda message: message.value(), False),
    "list": (lambda declared: list[declared], lambda values: values[0], True),
}


def observe(servers):
    # Only the cheapest way of calling gets all decoders.
    yield from SYNC.run(_call_directly(servers, "message", SYNC, DECODERS))
    yield from ASYNC.run(_call_directly(servers, "list", ASYNC, ["json.loads"]))
    yield from _consume(servers, "value", SYNC, ["no decoder", "json.loads"])


def _declare(app, runner, topic, form, annotation, decoder, seen, **options):
    """Return a handler that appends what it receives to `seen`, or the refusal to declare it."""
    wrap, unwrap, takes_list = FORMS[form]

    async def handler(argument: Any):
        seen.append(describe(unwrap(argument)))

    handler.__annotations__["argument"] = wrap(ANNOTATIONS[annotation])
    handler.__name__ = handler.__qualname__ = unique_name()
    try:
        decorate = app.topic(topic, value=DECODERS[decoder], batch=takes_list, **options)
        return decorate(runner.function(handler))
    except Exception as exc:  # noqa: BLE001 - it is an observation
        return exc


async def _call_directly(servers, form, runner, decoders):
    app = App("decoding", runner.client_class(servers.uri(servers.new_database())))
    *_, takes_list = FORMS[form]
    results = []
    for annotation, decoder in itertools.product(ANNOTATIONS, decoders):
        rows = (f"called with a {form}", runner.name, annotation, decoder)
        topic, seen = unique_name(), []
        handler = _declare(app, runner, topic, form, annotation, decoder, seen)
        if isinstance(handler, Exception):
            results.append((rows, {"refused": describe(handler)}))
            continue
        for offset, (name, data) in enumerate(MESSAGES.items()):
            message = confluent_message(topic, offset, data)
            outcome = await outcome_of(handler, [message] if takes_list else message)
            results.append(((*rows, name), {"received": seen.pop() if seen else outcome}))
    return results


def _consume(servers, form, runner, decoders):
    app = App(unique_name(), runner.client_class(servers.uri(servers.new_database())))
    pairs = list(itertools.product(ANNOTATIONS, decoders))
    seen_by_topic = {}
    for topic, pair in zip(servers.new_topics(len(pairs)), pairs, strict=True):
        rows, seen = (f"consumes a {form}", runner.name, *pair), []

        async def on_failure(failure, seen=seen):
            seen.append(f"raises {describe(failure.exception)}")

        options = {"on_failure": runner.function(on_failure), "max_consecutive_failures": None}
        handler = _declare(app, runner, topic, form, *pair, seen, **options)
        if isinstance(handler, Exception):
            yield rows, {"refused": describe(handler)}
        else:
            seen_by_topic[topic] = (rows, seen)
    servers.produce((topic, None, data) for topic in seen_by_topic for data in MESSAGES.values())
    with worker(runner, app, servers.kafka | GROUP_SETTINGS) as ended:
        wait_until_consumed(app, ended, dict.fromkeys(seen_by_topic, len(MESSAGES)))
    yield (f"consumes a {form}", runner.name), {"crash": crash_of(ended)}
    for rows, seen in seen_by_topic.values():
        for name, received in itertools.zip_longest(MESSAGES, seen):
            yield (*rows, str(name)), {"received": received}
