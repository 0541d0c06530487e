"""Handlers work under `-X lazy_imports=all`, and in a subinterpreter.

Python 3.14 ignores that option, so there these programs run with ordinary imports.
"""

import json
import subprocess
import sys
import textwrap

import pytest


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a program under lazy imports, and returns the JSON it prints."""

    def run_program(source, *arguments, **modules):
        for name, text in {**modules, "program": f"import json\n{textwrap.dedent(source)}"}.items():
            (tmp_path / f"{name}.py").write_text(textwrap.dedent(text))
        command = [sys.executable, "-X", "lazy_imports=all", tmp_path / "program.py", *arguments]
        result = subprocess.run(command, check=False, capture_output=True, text=True)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    return run_program


SHOP = """
    import sys
    import saferetry
    uri, database, client_class = sys.argv[1:]
    app = saferetry.App("shop", getattr(saferetry, client_class)(uri), database=database)
    db = app.client[database]
    sync_db = db if client_class == "MongoClient" else saferetry.MongoClient(uri)[database]
"""
COUNTERS = """
    from shop import sync_db
    sync_db.counters.update_one({"_id": 1}, {"$setOnInsert": {"n": 1000}}, upsert=True)
    STEP = {"$inc": {"n": 1}}
"""
PROGRAM = """
    import asyncio
    import counters
    from confluent_kafka import cimpl
    from saferetry import Message
    from saferetry.testing import feed_async
    from shop import app, db

    runs, values = [], []

    @app.once(key="order", retry_on=LookupError)
    async def invoice(order):
        counter = await db.counters.find_one_and_update({"_id": 1}, counters.STEP, upsert=True)
        runs.append(order)
        if len(runs) == 1:
            raise LookupError
        return counter and counter["n"] + 1

    @app.topic("orders")
    async def place(message: Message[dict]):
        values.append(repr(message.value()))
        await db.orders.insert_one({})

    async def main():
        numbers = [await invoice("a"), await invoice("a")]
        await place(cimpl.Message(topic="orders", partition=1, offset=0, value=b'{"id": 1}'))
        await feed_async(app, "orders", b'{"id": 2}')
        print(json.dumps([numbers, values, await db.orders.count_documents({})]))

    asyncio.run(main())
"""
SYNC_PROGRAM = (
    PROGRAM.replace("async def", "def")
    .replace("await ", "")
    .replace("feed_async", "feed")
    .replace("asyncio.run(main())", "main()")
)


@pytest.mark.parametrize(
    ("program", "client_class"),
    [(SYNC_PROGRAM, "MongoClient"), (PROGRAM, "AsyncMongoClient")],
    ids=["sync", "async"],
)
def test_a_handler_and_a_topic_work_under_lazy_imports(
    run, mongod, database_name, program, client_class
):
    printed = run(program, mongod.uri, database_name, client_class, shop=SHOP, counters=COUNTERS)
    assert printed == [[1001, 1001], ["{'id': 1}", "{'id': 2}"], 2]


@pytest.mark.extended
def test_a_class_is_recognised_while_its_package_has_not_used_it(run):
    assert run("""
        from confluent_kafka.cimpl import Message
        from saferetry._base.objects import is_instance
        print(json.dumps(is_instance(Message(), "confluent_kafka", "Message")))
    """)


@pytest.mark.extended
def test_celerys_first_task_is_noticed(run):
    names = run("""
        from celery import Celery
        from saferetry._frameworks.celery import TaskWatch
        celery, names = Celery(broker="memory://"), []
        watch = TaskWatch(names.append)
        watch.connect_if_imported()
        celery.send_task("confirm")
        print(json.dumps(names))
    """)
    assert names == ["confirm"]


@pytest.mark.extended
def test_a_dataclasss_rules_are_found_before_pydantic_is_loaded(run):
    orders = """
        from __future__ import annotations
        from dataclasses import dataclass
        from typing import Annotated
        from pydantic import Field
        @dataclass
        class Order:
            card: Annotated[str, Field(exclude=True)]
    """
    program = """
        from orders import Order
        from saferetry._values.dataclass_rules import has_serialization_rules
        print(json.dumps(has_serialization_rules(Order)))
    """
    assert run(program, orders=orders)


@pytest.mark.extended
@pytest.mark.pymongo_4_19  # an older one needs daemon threads, which a subinterpreter forbids
def test_a_handler_runs_in_a_subinterpreter(mongod, database_name, admin):
    work = f"""if True:
        from saferetry import App, MongoClient
        with MongoClient({mongod.uri!r}) as client:
            app = App("shop", client, database={database_name!r})
            @app.once(key="order")
            def place(order, db=client[{database_name!r}]):
                db.orders.insert_one({{}})
            place("a"), place("a")
    """
    program = f"""if True:
        from concurrent.futures import InterpreterPoolExecutor
        with InterpreterPoolExecutor(1) as pool:
            pool.submit(exec, {work!r}, {{"__name__": "shop"}}).result()
    """
    result = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True)
    assert result.returncode == 0, result.stderr.decode()
    assert admin[database_name].orders.count_documents({}) == 1
