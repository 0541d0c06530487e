"""What the services of 0.18 add to the stages of earlier releases; see `harness.stages`."""

from tests.compatibility import consumer_0_18, handlers_0_18, outbox_0_18, processes, stages_0_4, stages_0_7
from tests.compatibility.consumer_0_2 import run_until
from tests.compatibility.handlers_0_3 import describe

CALLS = handlers_0_18.CALLS
create_topics = consumer_0_18.create_topics


def connect(client):
    handlers_0_18.app.client = outbox_0_18.app.client = consumer_0_18.app.client = client


def leave_work(database, broker, uri):
    """Leave a scheduled, a due, a failed and a parked timer, a postponed call, and an unfinished repair."""
    app = outbox_0_18.app
    outbox_0_18.outages.update(("renew", "fine", "order_copy"))
    outbox_0_18.lend("loan-1")
    run_until(app, broker, lambda: database.saferetry_outbox.count_documents({"app": app.name, "error": {"$exists": True}}) == 3)
    outbox_0_18.close_desk("day-1")

    consume_movements(database, broker)
    database.movements.delete_many({"id": {"$in": ["b", "c"]}})
    processes.call("consumer_0_18:repair_and_crash", uri, broker.address)


def commands(uri, kafka):
    return {
        "status with timers": ("status", outbox_0_18.REFERENCE),
        "calls list with a parked timer": ("calls", "list", outbox_0_18.REFERENCE),
        "calls list of scheduled timers": ("calls", "list", outbox_0_18.REFERENCE, "--scheduled"),
        "status of an unfinished repair": ("status", consumer_0_18.REFERENCE, "--kafka", kafka),
    }


def finish_work(database, broker):
    fire_timers(database, broker)
    consumer_0_18.repair(broker.address)
    consume_movements(database, broker)


def assert_finished(database, read):
    assert fired(database) == expected(*outbox_0_18.ARGUMENTS)
    assert sorted(each["id"] for each in database.movements.find()) == ["a", "b", "c"]


def fire_timers(database, broker):
    """Release the parked timer, end every wait, and empty the outbox."""
    app = outbox_0_18.app
    assert app.retry_parked() == 1
    database.saferetry_outbox.update_many({"app": app.name}, {"$currentDate": {"due": True}})
    stages_0_7.empty_outbox(app, database, broker)


def fired(database):
    return sorted((each["timer"], each["arguments"]) for each in database.fired.find())


def expected(*timers):
    return sorted((timer, describe(outbox_0_18.ARGUMENTS[timer])) for timer in timers)


def consume_movements(database, broker):
    end = len(consumer_0_18.EVENTS)
    run_until(consumer_0_18.app, broker, lambda: stages_0_4._has_reached(database, consumer_0_18.TOPIC, end))
