"""The view has read the beginning of an upload, and the handler goes on without getting it."""

import codecs
import csv
import io
import zipfile
from contextlib import ExitStack
from itertools import islice
from types import SimpleNamespace

import pytest

from saferetry import App
from saferetry.errors import TransactionUsageError
from saferetry.testing import AsyncMockClient, MockClient
from tests.handlers.reset.inputs.sources import LARGE, SMALL, django_request, flask_request
from tests.support import random_name
from tests.support.driving import done
from tests.support.handlers import HandlerError

pytestmark = pytest.mark.extended

SIZES = pytest.mark.parametrize("content", [SMALL, LARGE], ids=["in memory", "on disk"])


@pytest.fixture(params=["Flask", "Django"])
def receive(request, api):
    """Return a function that makes a view, whose handler runs twice, for an uploaded file."""
    client = AsyncMockClient() if api.is_async else MockClient()

    @api.function
    async def reject(_failure):
        return "rejected"

    class View:
        def __init__(self, content):
            self.results = []
            workshop = SimpleNamespace(content=content, cleanup=cleanup)
            if request.param == "Flask":
                self.request = flask_request(workshop)
                self.upload = self.request.files["file"]
                self.file = self.upload.stream
            else:
                self.request = django_request(workshop)
                self.upload = self.request.FILES["file"]
                self.file = self.upload.file

        def as_text(self):
            return cleanup.enter_context(io.TextIOWrapper(self.file, "utf-8"))

        @App(random_name("app"), client).once(key="key", same=(), retry_on=HandlerError)
        @api.function
        async def load(self, key, read):
            self.results.append(read())
            if len(self.results) == 1:
                raise HandlerError

        @App(random_name("app"), client).once(
            key="key", same=(), retry_on=HandlerError, on_failure=reject
        )
        @api.function
        async def load_or_reject(self, key, read):
            self.results.append(read())
            if len(self.results) == 1:
                raise HandlerError

    with ExitStack() as cleanup:
        yield View


def after_a_line(view):
    view.upload.readline()
    return lambda: view.upload.read(100)


def with_a_loop(view):
    view.upload.readline()
    return lambda: list(view.file)


def with_decoded_lines(view):
    rows = csv.reader(codecs.iterdecode(view.file, "utf-8"))
    next(rows)
    return lambda: list(rows)


def with_a_text_wrapper(view):
    rows = csv.reader(view.as_text())
    next(rows)
    return lambda: list(rows)


def with_one_buffered_row(view):
    """The first attempt ends after a row, and so has not moved the file."""
    rows = csv.reader(view.as_text())
    next(rows)
    return lambda: list(rows if view.results else islice(rows, 1))


@SIZES
@pytest.mark.parametrize(
    "begin",
    [after_a_line, with_a_loop, with_decoded_lines, with_a_text_wrapper, with_one_buffered_row],
)
async def test_a_rerun_that_would_miss_rows_is_refused(receive, content, begin):
    view = receive(content)
    read = begin(view)

    with pytest.raises(TransactionUsageError, match="Read that input before the call"):
        await done(view.load("upload-1", read))

    view.upload.seek(0)
    assert view.upload.read() == content


class LazyImage:
    """Like Pillow's image, it reads a header at once, and keeps the rest once it is needed."""

    def __init__(self, file):
        self.file = file
        self.header = file.readline()
        self.pixels = None

    def __call__(self):
        if self.pixels is None:
            self.pixels = self.file.read()
        return self.header + self.pixels


@SIZES
async def test_the_refusal_advises_passing_the_image_which_works(receive, content):
    view = receive(content)
    image = LazyImage(view.file)
    with pytest.raises(TransactionUsageError, match="pass that object as an argument"):
        await done(view.load("upload-1", lambda: image()))  # noqa: PLW0108 - hides the image

    view = receive(content)
    await done(view.load("upload-2", LazyImage(view.file)))
    assert view.results == [content, content]


@pytest.mark.parametrize(
    ("handler", "error"), [("load_or_reject", TransactionUsageError), ("load", ValueError)]
)
async def test_an_error_about_an_exhausted_reader_is_not_recorded(receive, handler, error):
    view = receive(SMALL)
    read = with_decoded_lines(view)

    with pytest.raises(error):
        await done(getattr(view, handler)("upload-1", lambda: max(read())))


async def test_a_rerun_may_ask_for_another_and_fail_once_it_has_sought(receive):
    view = receive(SMALL)
    view.upload.readline()
    errors = iter([HandlerError, HandlerError, ValueError])

    def read():
        error = next(errors)
        if error is ValueError or view.upload.tell() < len(SMALL):
            view.upload.seek(0)
            view.upload.read()
        raise error

    assert await done(view.load_or_reject("upload-1", read)) == "rejected"


@SIZES
async def test_a_handler_that_seeks_gets_all_of_it(receive, content):
    view = receive(content)
    view.upload.readline()

    def read():
        if hasattr(view.upload, "chunks"):
            return b"".join(view.upload.chunks())
        view.upload.seek(0)
        return view.upload.read()

    await done(view.load("upload-1", read))

    assert view.results == [content, content]


@SIZES
async def test_an_archive_that_the_view_has_opened_is_read_again(receive, content):
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr("orders.csv", content)
    view = receive(packed.getvalue())

    with zipfile.ZipFile(view.upload) as archive:
        await done(view.load("upload-1", lambda: archive.read("orders.csv")))

    assert view.results == [content, content]


@SIZES
async def test_what_only_the_rerun_reads_is_whole(receive, content):
    view = receive(content)
    header = view.upload.readline()

    await done(view.load("upload-1", lambda: view.upload.read() if view.results else None))

    assert header + view.results[1] == content


@SIZES
async def test_rows_that_the_view_has_read_serve_each_attempt(receive, content):
    view = receive(content)

    with io.TextIOWrapper(view.file, "utf-8") as text:
        rows = list(csv.reader(text))
        await done(view.load("upload-1", lambda: len(rows)))

    assert view.results == [content.count(b"\n")] * 2
