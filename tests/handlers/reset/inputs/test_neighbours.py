"""What is no input goes through a rerun untouched, and input is usable again after the call."""

import asyncio
import copy
import csv
import gc
import io
import itertools
import logging
import queue
import socket
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import Context
from dataclasses import dataclass
from tempfile import SpooledTemporaryFile
from types import SimpleNamespace

import flask
import pytest
import requests

from saferetry import App, outside_transaction
from saferetry.errors import ConfigurationError, TransactionUsageError
from saferetry.testing import AsyncMockClient, MockClient, make_message
from tests.handlers.reset.inputs.sources import FLASK_APP, SMALL, AsyncFile, Download, environ_of
from tests.support import random_name
from tests.support.clock import stopped_clock

pytestmark = pytest.mark.extended


class BusyError(Exception):
    pass


class Service:
    """An ordinary object. Its generator keeps it from being copied."""

    def __init__(self, **members):
        vars(self).update(members, ids=(uuid.uuid4() for _ in itertools.count()))


@dataclass
class Record:
    content: object


@pytest.fixture(autouse=True)
def endless_retries():
    with stopped_clock():
        yield


@pytest.fixture
def client():
    return MockClient()


@pytest.fixture
def app(client):
    return App(random_name("app"), client)


@pytest.fixture
def run_twice(app, client):
    """Call `use(argument)` in two attempts of one call, and return both results."""
    results = []

    @app.once(key="key", same=(), retry_on=BusyError)
    def handler(key, argument, use):
        results.append(use(argument))
        client.shop.files.insert_one({})
        if len(results) == 1:
            raise BusyError

    def run(argument, use):
        results.clear()
        handler(random_name("key"), argument, use)
        return list(results)

    return run


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "orders.csv"
    path.write_bytes(SMALL)
    return path


HOLDERS = pytest.mark.parametrize("holder", [Service, SimpleNamespace])


@HOLDERS
@pytest.mark.parametrize("mode", ["a", "a+", "w", "w+", "wb+"])
def test_a_log_file_keeps_the_lines_of_each_attempt(run_twice, tmp_path, holder, mode):
    line = b"started\n" if "b" in mode else "started\n"
    with (tmp_path / "log").open(mode) as log:
        run_twice(holder(log=log), lambda job: job.log.write(line))

    assert (tmp_path / "log").read_text() == "started\n" * 2


def test_a_log_file_that_the_attempt_opens_is_not_rewound(run_twice, tmp_path):
    def write(service):
        service.log = service.log or (tmp_path / "log").open("wb+")
        service.log.write(b"started\n")

    service = Service(log=None)
    run_twice(service, write)
    service.log.close()

    assert (tmp_path / "log").read_text() == "started\n" * 2


@HOLDERS
@pytest.mark.parametrize("mode", ["r", "rb"])
def test_a_lookup_file_serves_each_attempt_of_each_call(run_twice, path, holder, mode):
    def look_up(service):
        service.prices.seek(0)
        return next(line for line in service.prices if int(line[:7]) == 5)

    with path.open(mode) as prices:
        service = holder(prices=prices)
        found = run_twice(service, look_up) + run_twice(service, look_up)

    assert [int(line[:7]) for line in found] == [5] * 4


@HOLDERS
def test_a_logger_a_session_a_lock_and_a_queue_stay_usable(run_twice, holder):
    def use(job):
        with job.lock:
            job.logger.debug("%s", job.session.headers)
            job.progress.put(next(job.numbers))

    with requests.Session() as session:
        job = holder(
            logger=logging.getLogger("shop"),
            session=session,
            lock=threading.Lock(),
            progress=queue.Queue(),
            numbers=itertools.count(),
        )
        run_twice(job, use)

    assert list(job.progress.queue) == [0, 1]


def test_an_async_reader_may_refer_to_its_owner(run_twice):
    connection = Service()
    connection.reader = AsyncFile(connection)

    assert run_twice(connection, lambda _: "sent") == ["sent", "sent"]


def test_the_generator_of_a_service_goes_on(run_twice):
    first, second = run_twice({"service": Service()}, lambda job: next(job["service"].ids))

    assert first != second


@pytest.mark.parametrize("mode", ["r", "rb"])
def test_a_service_goes_on_reading_its_socket(run_twice, mode):
    ours, theirs = socket.socketpair()

    def ask(service):
        theirs.sendall(b"250\n")
        return int(service.replies.readline())

    with ours, theirs, ours.makefile(mode) as replies:
        assert run_twice(Service(replies=replies), ask) == [250, 250]


@HOLDERS
@pytest.mark.parametrize(("mode", "wrap"), [("r", iter), ("rb", iter), ("r", csv.reader)])
def test_the_loop_around_the_call_reads_each_line_once(run_twice, path, holder, mode, wrap):
    with path.open(mode) as file:
        job = holder(file=file, rows=wrap(file))
        calls = [run_twice(job, lambda _: None) for _ in itertools.islice(job.rows, 3)]
        remaining = list(job.rows)

    assert (len(calls), len(remaining)) == (3, 77)


async def test_the_loop_that_feeds_concurrent_calls_reads_each_line_once(path):
    app = App(random_name("app"), AsyncMockClient())
    failed = set()
    has_read_all = asyncio.Event()

    @app.once(key="number", same=(), retry_on=BusyError)
    async def book(number, job):
        await has_read_all.wait()
        if number not in failed:
            failed.add(number)
            raise BusyError

    with path.open("rb") as file:
        job = Service(file=file)
        tasks = []
        for number, _ in zip(range(3), file, strict=False):
            tasks.append(asyncio.create_task(book(number, job)))
            for _ in range(20):
                await asyncio.sleep(0)
        has_read_all.set()
        await asyncio.gather(*tasks)

        assert (len(failed), len(file.readlines())) == (3, 77)


def test_a_stream_that_only_the_rerun_reads_is_whole(run_twice):
    sizes = iter([0, -1])

    results = run_twice({"body": Download(SMALL)}, lambda job: job["body"].read(next(sizes)))

    assert results == [b"", SMALL]


def test_the_rest_of_a_text_file_within_a_loop_is_not_read_twice(run_twice, path):
    with path.open() as file:
        next(file)
        with pytest.raises(TransactionUsageError, match="its TextIOWrapper"):
            run_twice(Service(file=file), lambda job: list(job.file))


def test_a_record_with_a_lock_has_its_file_rewound(run_twice, path):
    with path.open("rb") as file:
        job = SimpleNamespace(file=file, lock=threading.Lock())

        assert run_twice(job, lambda job: job.file.read()) == [SMALL, SMALL]


def test_each_of_many_uploads_is_rewound(run_twice):
    form = Service(files={number: [Service(file=io.BytesIO(SMALL))] for number in range(400)})

    results = run_twice(form, lambda form: {each[0].file.read() for each in form.files.values()})

    assert results == [{SMALL}, {SMALL}]


def test_a_view_reads_its_request_again(app, client):
    uploads = []

    class View:
        @app.once(key="key", retry_on=BusyError)
        def post(self, key):
            uploads.append(self.request.files["file"].read())
            if len(uploads) == 1:
                raise BusyError

    view = View()
    with flask.Request(environ_of(SMALL, as_form=True)) as view.request:
        view.post("upload-1")

    assert uploads == [SMALL, SMALL]


def test_an_upload_that_another_thread_reads_is_not_moved(run_twice):
    chunks = []

    def let_it_read():
        thread = threading.Thread(
            target=Context().run, args=[lambda: chunks.append(file.read(100))]
        )
        thread.start()
        thread.join()

    with FLASK_APP.request_context(environ_of(SMALL, as_form=True)):
        file = flask.request.files["file"]
        let_it_read()
        with pytest.raises(TransactionUsageError):
            run_twice(None, lambda _: len(chunks) == 1 and let_it_read())
        chunks.append(file.read())

    assert b"".join(chunks) == SMALL


def test_a_call_without_a_rerun_does_not_move_a_file(app):
    class Upload(io.BytesIO):
        def seek(self, *arguments):
            moves.append(arguments)

    @app.once(key="key", same=())
    def store(key, form):
        pass

    moves = []
    store("upload-1", Service(file=Upload(SMALL)))

    assert not moves


def test_a_request_that_is_read_outside_the_transaction_is_rewound(run_twice):
    def read(_):
        with outside_transaction():
            return flask.request.files["file"].read()

    with FLASK_APP.request_context(environ_of(SMALL, as_form=True)):
        assert flask.request.files
        assert run_twice(None, read) == [SMALL, SMALL]


def test_a_nested_call_and_a_copy_leave_the_upload_as_it_is(app, run_twice):
    @app.once(key="key", same=())
    def attach(key, upload):
        pass

    def read(_):
        upload = flask.request.files["file"]
        attach("a", upload)
        gc.collect()
        return copy.deepcopy(upload.stream).read() + upload.read()

    with FLASK_APP.request_context(environ_of(SMALL, as_form=True)):
        assert flask.request.files
        assert run_twice(None, read) == [SMALL * 2] * 2


@pytest.mark.parametrize("as_form", [True, False])
def test_a_thread_without_the_handlers_context_does_not_read_emptied_input(run_twice, as_form):
    def read(_):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(Context().run, file.read).result()

    with FLASK_APP.request_context(environ_of(SMALL, as_form=as_form)):
        file = flask.request.files["file"] if as_form else flask.request.stream
        with nullcontext() if as_form else pytest.raises(TransactionUsageError):
            assert run_twice(None, read) == [SMALL, SMALL]


def test_a_nested_call_in_a_rerun_uses_the_cached_body(app, run_twice):
    @app.once(key="key")
    def audit(key):
        return flask.request.get_data()

    with FLASK_APP.request_context(environ_of(SMALL, as_form=False)):
        assert run_twice(None, lambda _: (flask.request.get_data(), audit("a"))[0]) == [SMALL] * 2


def test_a_caller_that_repeats_a_failed_call_passes_the_whole_file(app, client):
    errors = [BusyError()]

    @app.once(key="key", same=())
    def store(key, upload):
        client.shop.files.insert_one({"content": upload.content.read()})
        if errors:
            raise errors.pop()

    upload = Record(io.BytesIO(SMALL))
    with pytest.raises(BusyError):
        store("upload-1", upload)
    store("upload-1", upload)

    assert client.shop.files.distinct("content") == [SMALL]


def test_a_refused_stream_can_be_drained_after_the_call(run_twice):
    stream = Download(SMALL)

    with pytest.raises(TransactionUsageError, match="its Download"):
        run_twice([stream], lambda job: job[0].read(100))

    assert type(stream) is Download
    assert stream.read() == SMALL[100:]


def test_the_refusal_of_a_nested_call_fails_the_enclosing_one(app, client, run_twice):
    @app.once(key="key")
    def outer(key):
        client.shop.orders.insert_one({})
        with pytest.raises(TransactionUsageError):
            run_twice([(line for line in SMALL.split())], lambda job: list(job[0]))

    with pytest.raises(TransactionUsageError):
        outer("order-1")

    assert not client.shop.orders.count_documents({})


def test_on_failure_runs_although_the_iterator_is_used_up(app):
    @app.once(key="key", same=(), on_failure=lambda failure: str(failure.exception))
    def load(key, job):
        raise ValueError(f"{len(list(job['rows']))} bad rows")

    assert load("file-1", {"rows": (line for line in SMALL.split())}) == "80 bad rows"


def test_a_payload_that_is_a_generator_is_not_read_twice(app):
    @app.once(retry_on=BusyError)
    def load(messages):
        if [row for message in messages for row in message.value()]:
            raise BusyError

    message = make_message(b"")
    message.set_value(line for line in SMALL.split())

    with pytest.raises(TransactionUsageError, match="its generator"):
        load([message])


def delegating(items):
    yield from items


def looping(items):
    return (item for item in items)


def looping_over_a_closure(items):
    def generate():
        _ = [items for items in ()]  # noqa: C416 - the name is now a local variable too
        for item in items:
            yield str(item)

    return generate()


def looping_over_a_constant(_items):
    for item in (1, 1, 1, 1):
        yield str(item)


@pytest.mark.parametrize("items", [[1] * 4, (1,) * 4, "aaaa", b"aaaa", range(4)], ids=repr)
@pytest.mark.parametrize(
    "generate", [delegating, looping, looping_over_a_closure, looping_over_a_constant]
)
def test_a_step_that_changes_no_variable_uses_a_generator(run_twice, generate, items):
    rows = generate(items)
    next(rows)

    with pytest.raises(TransactionUsageError, match="its generator"):
        run_twice(Record(rows), lambda job: next(job.content))


def test_an_unused_iterator_may_be_too_long_to_have_a_length(run_twice):
    serial_numbers = (str(number) for number in iter(range(2**128)))

    assert run_twice(Record(serial_numbers), lambda _: "done") == ["done", "done"]


def test_a_partly_read_file_that_fails_to_go_back_is_not_read_on(run_twice):
    class ForwardOnly(io.BytesIO):
        def seek(self, *_position):
            raise OSError("the source does not accept ranges")

    file = ForwardOnly(b"header\nfirst\nsecond\n")
    file.readline()

    with pytest.raises(TransactionUsageError, match="its ForwardOnly"):
        run_twice(Service(file=file), lambda importer: importer.file.readline())


def test_a_generator_that_has_not_started_is_left_alone(run_twice):
    assert run_twice(Record(looping([1, 2])), lambda _: "done") == ["done", "done"]


def test_the_loop_around_the_call_may_read_a_file_through_a_generator(run_twice, path):
    with path.open() as file:
        rows = looping(file)
        row = next(rows)

        assert run_twice(Record(rows), lambda _: row) == [row, row]


def test_an_upload_on_disk_leaves_no_broken_copy(run_twice, monkeypatch):
    finalized = []
    monkeypatch.setattr(SpooledTemporaryFile, "__del__", lambda file: finalized.append(vars(file)))

    with SpooledTemporaryFile(10) as file:
        file.write(SMALL)
        run_twice(Record(file), lambda _: None)
        gc.collect()

    assert {} not in finalized


def test_the_error_that_advises_same_warns_of_input(app):
    @app.once(key="key")
    def store(key, upload):
        pass

    with pytest.raises(ConfigurationError, match=r"same=.*upload.*read it before the call"):
        store("upload-1", Service())


def test_the_refusal_says_where_to_keep_what_is_no_input(run_twice):
    with pytest.raises(TransactionUsageError, match="create it inside the handler"):
        run_twice(Record(looping([1, 2])), lambda job: next(job.content))


class Row:
    def __init__(self, content):
        self.content = content


ROWS = pytest.mark.parametrize("row", [dict, Record, Row])


@ROWS
def test_one_file_among_many_rows_is_rewound(run_twice, path, row):
    with path.open("rb") as file:
        rows = [row(content=[file if number == 60 else None]) for number in range(150)]

        assert run_twice(Record(rows), lambda _: file.read()) == [SMALL, SMALL]


@pytest.mark.parametrize("entries", [7_000, 15_000], ids=["with its keys", "by its length"])
def test_a_file_is_rewound_among_rows_that_are_too_large_to_check(run_twice, path, entries):
    with path.open("rb") as file:
        rows = [[file], dict.fromkeys(range(entries)), *range(100)]

        assert run_twice(Record(rows), lambda _: file.read()) == [SMALL, SMALL]


@ROWS
def test_rows_without_input_cost_no_function_call_each(app, row):
    @app.once(key="key", same=())
    def price(key, job):
        pass

    def count_calls(size):
        rows = [row(content=[number]) for number in range(size)]
        job = SimpleNamespace(uncopyable=Service(), rows=rows)
        events = []
        previous = sys.getprofile()
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        try:
            price(random_name("key"), job)
        finally:
            sys.setprofile(previous)
        return events.count("call")

    count_calls(200)  # fills the caches

    assert count_calls(5_200) - count_calls(200) < 5_000
