"""What a backlog costs MongoDB: each mode of `@app.topic`, with each kind of handler."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from saferetry import App, MongoClient
from tests.compatibility.comparison.corpus.observations import cost, describe
from tests.compatibility.comparison.corpus.runners import SYNC, crash_of, worker
from tests.compatibility.comparison.corpus.servers import unique_name
from tests.compatibility.comparison.corpus.topics import GROUP_SETTINGS, wait_until_consumed
from tests.compatibility.comparison.corpus.workloads import Commands, profiled, start_profiler

MESSAGES = 100
MODES = {
    "single messages": {},
    "batches": {"max_batch_size": 100},
    "lists": {"batch": True},
    "buffered writes": {"buffer_writes": True},
    "no transaction": {"transaction": False},
}


def count(totals, number):
    totals.update_one({"_id": number % 10}, {"$inc": {"sum": number}}, upsert=True)


def read(totals, number):
    totals.find_one({"_id": number % 10})


def count_all_but_one(totals, number):
    if number == MESSAGES // 2:
        raise ValueError("a bad message")
    count(totals, number)


HANDLERS = {"writer": count, "reader": read, "writer with a bad message": count_all_but_one}


def observe(servers):
    topic, dead_letters = servers.new_topics(2)
    servers.produce((topic, None, str(number)) for number in range(MESSAGES))
    cases = list(itertools.product(MODES, HANDLERS))
    with ThreadPoolExecutor(3) as pool:  # a worker spends much of its time joining its group
        seen = pool.map(partial(_observe_case, servers, topic, dead_letters), cases)
        yield from zip(cases, seen, strict=True)


def _observe_case(servers, topic, dead_letters, rows):
    options, work = MODES[rows[0]], HANDLERS[rows[1]]
    database = servers.new_database()
    database.create_collection("totals")
    start_profiler(database)
    commands = Commands()
    client = MongoClient(servers.uri(database), appName="worker", event_listeners=[commands])
    app = App(unique_name(), client)

    @app.topic(topic, dead_letters=dead_letters, **options)
    def handler(argument):
        for message in argument if options.get("batch") else [argument]:
            work(client[database.name].totals, int(message.value()))

    with worker(SYNC, app, servers.kafka | GROUP_SETTINGS) as ended:
        wait_until_consumed(app, ended, {topic: MESSAGES})
    # A busy machine makes shorter batches. The polls of an idle outbox depend on the time alone.
    sent = commands.total() - commands.total(collection="saferetry_outbox")
    examined = profiled(database, "worker")["docsExamined"]
    return {
        "crash": crash_of(ended),
        "stored": describe(list(database.totals.find().sort("_id"))),
        "commands": cost(sent, factor=1.5, slack=MESSAGES * 3 // 4),
        "documents examined": cost(examined, factor=1.5, slack=MESSAGES * 3 // 4),
    }
