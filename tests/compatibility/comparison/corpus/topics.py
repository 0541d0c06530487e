"""`@app.topic` on Kafka: each mode, with each payload, under each disturbance.

The payloads inside of holders are left out, because a worker decodes anew for each attempt.
"""

import itertools
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition

from saferetry import App
from tests.compatibility.comparison.corpus.disturbances import DISTURBANCES, Case, Ledger
from tests.compatibility.comparison.corpus.payloads import SIMPLE_PAYLOADS
from tests.compatibility.comparison.corpus.runners import ASYNC, SYNC, crash_of, worker
from tests.compatibility.comparison.corpus.servers import unique_name, wait_for

GROUP_SETTINGS = {"fetch.wait.max.ms": 100, "fetch.queue.backoff.ms": 100}
# The batches are short, because each message may disturb its whole batch.
MODES = {
    "single messages": (SYNC, {}),
    "batches": (ASYNC, {"max_batch_size": 3}),
    "lists": (SYNC, {"batch": True, "max_batch_size": 3}),
    "buffered writes": (SYNC, {"buffer_writes": True, "max_batch_size": 3}),
    "no transaction": (ASYNC, {"transaction": False}),
}


def observe(servers):
    topics = dict(zip(DISTURBANCES, servers.new_topics(len(DISTURBANCES)), strict=True))
    messages = [
        (topic, str(number), payload)
        for disturbance, topic in topics.items()
        for payload in SIMPLE_PAYLOADS
        for number in DISTURBANCES[disturbance].numbers(1)
    ]
    servers.produce(messages)
    ends = {topic: sum(each[0] == topic for each in messages) for topic in topics.values()}
    with ThreadPoolExecutor(
        len(MODES)
    ) as pool:  # a worker spends much of its time joining its group
        runs = pool.map(partial(_consume, servers, topics, ends), MODES)
        yield from itertools.chain.from_iterable(runs)


def wait_until_consumed(app, ended, ends):
    """Wait until the worker has reached these offsets of its topics, or has ended."""

    def offsets():
        return {each.topic: each.offset for each in app.partitions()}

    while not ended.done() and (latest := offsets()) != ends:
        assert wait_for(lambda: ended.done() or offsets() != latest), app.partitions()


def _consume(servers, topics, ends, mode):
    runner, options = MODES[mode]
    if not options.get("transaction", True):  # which `on_failure` would need
        options = {**options, "dead_letters": servers.new_topics(1)[0]}
    ledger = Ledger(servers)
    app = App(unique_name(), runner.client_class(servers.uri(ledger.plain)))
    database = app.client.get_default_database()
    all_cases = []
    for name, disturbance in DISTURBANCES.items():
        cases = {
            payload: Case((mode, runner.name, payload, name), row, disturbance, ledger, database)
            for payload, row in SIMPLE_PAYLOADS.items()
        }
        _declare(app, runner, topics[name], options, cases)
        all_cases += cases.values()
    crash = None
    for delivery in range(max(each.deliveries for each in DISTURBANCES.values())):
        if delivery:
            again = [
                topics[name] for name, row in DISTURBANCES.items() if row.deliveries > delivery
            ]
            _rewind(servers, app.name, again)
        with worker(runner, app, servers.kafka | GROUP_SETTINGS) as ended:
            wait_until_consumed(app, ended, ends)
        crash = crash or crash_of(ended)
    effects = ledger.effects()
    return [
        ((mode, runner.name), {"crash": crash}),
        *((case.rows, case.observations(effects)) for case in all_cases),
    ]


def _declare(app, runner, topic, options, cases):
    """Add the handler of one topic. A message's value names its payload."""
    takes_list = options.get("batch")
    latest = None

    def decode(data):
        case = cases[data.decode()]
        return case, case.payload.make()

    async def handler(argument):
        nonlocal latest
        for message in argument if takes_list else [argument]:
            latest, payload = message.value()
            await latest.handle(int(message.key()), payload)

    async def on_failure(failure):
        latest.on_failure(failure)

    handler.__name__ = handler.__qualname__ = topic
    if "dead_letters" not in options:
        options = {**options, "on_failure": runner.function(on_failure)}
    app.topic(topic, value=decode, **options)(runner.function(handler))


def _rewind(servers, group, topics):
    """Make Kafka deliver these topics again, as if the group's commits had been lost."""
    offsets = ConsumerGroupTopicPartitions(group, [TopicPartition(each, 0, 0) for each in topics])

    def is_rewound():
        (altered,) = servers.admin.alter_consumer_group_offsets([offsets]).values()
        return not any(each.error for each in altered.result().topic_partitions)

    assert wait_for(is_rewound)  # Kafka refuses until the stopped worker has left the group
