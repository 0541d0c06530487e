"""The rows of the table: what real programs pass to a handler, or let it read."""

import csv
import gzip
import io
import tempfile
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import django.conf
import flask
import pydantic
import requests
import starlette.requests
from django.core.handlers.asgi import ASGIRequest
from django.core.handlers.wsgi import LimitedStream, WSGIRequest
from werkzeug.test import create_environ

SMALL = b"".join(b"%07d,paid\n" % number for number in range(80))
# Each framework moves an upload of this size to a file.
LARGE = b"".join(b"%07d,%s\n" % (number, b"x" * 991) for number in range(1100))

FLASK_APP = flask.Flask(__name__)

WHOLE = "whole"  # a rerun stores what a single run does
REFUSED = "refused"  # it raises, and stores nothing


@dataclass
class Workshop:
    """What the rows are made with.

    Attributes:
        content: the bytes that the input delivers.
        cleanup: closes the input.
        folder: a place for files.
        database: a database of the app's client.
    """

    content: bytes
    cleanup: ExitStack
    folder: Path
    database: Any


@dataclass
class Source:
    """One kind of input.

    Attributes:
        make: returns the argument, or None if the handler needs none. It may be async.
        read: takes the argument and a size, or -1 for everything. It may be async.
        outcome: `WHOLE` or `REFUSED`.
        is_iterator: whether a call refuses it as a bare argument.
        is_large: whether it is tried with large content too.
        is_async: whether only an async handler can read it.
        needs_server: whether it comes from MongoDB.
    """

    make: Callable[[Workshop], Any]
    read: Callable[[Any, int], Any]
    outcome: str
    is_iterator: bool = False
    is_large: bool = False
    is_async: bool = False
    needs_server: bool = False


class Socket:
    """A web server's connection, which can be neither rewound nor copied."""

    def __init__(self, content):
        pending = io.BytesIO(content)
        self.read, self.readline = pending.read, pending.readline

    def __deepcopy__(self, memo):
        raise TypeError("cannot copy a socket")


class Download(io.RawIOBase):
    """A stream that cannot seek, such as an object in a bucket."""

    def __init__(self, content):
        self._socket = Socket(content)
        self._received = 0

    def readable(self):
        return True

    def readinto(self, buffer):
        data = self._socket.read(len(buffer))
        buffer[: len(data)] = data
        self._received += len(data)
        return len(data)


class AsyncFile:
    """A wrapper with the shape of that of aiofiles."""

    def __init__(self, file):
        self._file = file

    async def readlines(self):
        return self._file.readlines()

    def __aiter__(self):
        return self

    async def __anext__(self):
        if line := self._file.readline():
            return line
        raise StopAsyncIteration


def environ_of(content, *, as_form):
    content_type = "text/csv"
    if as_form:
        content_type = "multipart/form-data; boundary=part"
        content = (
            b'--part\r\nContent-Disposition: form-data; name="file"; filename="a.csv"\r\n\r\n'
            b"%s\r\n--part--\r\n" % content
        )
    environ = create_environ(method="POST", data=content, content_type=content_type)
    return environ | {"wsgi.input": Socket(content)}


def flask_request(workshop, *, as_form=True, is_global=False):
    context = FLASK_APP.request_context(environ_of(workshop.content, as_form=as_form))
    workshop.cleanup.callback(context.request.close)
    if is_global:
        workshop.cleanup.enter_context(context)
        return None
    return context.request


def parsed_flask_request(workshop):
    """A check of a CSRF token, for example, parses the form before the view runs."""
    flask_request(workshop, is_global=True)
    assert flask.request.files


def django_request(workshop, *, as_form=True, is_asgi=False):
    settings = django.conf.settings
    workshop.cleanup.callback(setattr, settings, "_wrapped", settings._wrapped)
    settings._wrapped = django.conf.UserSettingsHolder(django.conf.global_settings)
    settings.FILE_UPLOAD_MAX_MEMORY_SIZE = 1_000_000
    environ = environ_of(workshop.content, as_form=as_form)
    if is_asgi:
        body = workshop.cleanup.enter_context(tempfile.SpooledTemporaryFile(500_000))  # noqa: SIM115
        body.write(environ["wsgi.input"].read())
        body.seek(0)
        request = ASGIRequest(scope_of(environ), body)
    else:
        request = WSGIRequest(environ)
    workshop.cleanup.callback(request.close)
    return request


def scope_of(environ):
    headers = [
        (b"content-type", environ["CONTENT_TYPE"].encode()),
        (b"content-length", environ["CONTENT_LENGTH"].encode()),
    ]
    return {"type": "http", "method": "POST", "path": "/", "headers": headers}


class Cycle:
    """An ASGI server's side of one request."""

    def __init__(self, body):
        self._body = body
        self._size = 500  # of the next chunk

    async def receive(self):
        chunk = self._body.read(self._size)
        self._size = 65536
        return {"type": "http.request", "body": chunk, "more_body": bool(chunk)}


def starlette_request(workshop, *, as_form=True):
    environ = environ_of(workshop.content, as_form=as_form)
    request = starlette.requests.Request(scope_of(environ), Cycle(environ["wsgi.input"]).receive)

    @workshop.cleanup.callback
    def close():
        if request._form is not None:
            request._form["file"].file.close()

    return request


async def starlette_form(workshop):
    return await starlette_request(workshop).form()


async def starlette_upload(workshop):
    return (await starlette_form(workshop))["file"]


async def read_starlette_form(request, size):
    return await (await request.form())["file"].read(size)


async def read_starlette_body(request, size):
    return cut(await request.body(), size)


async def read_starlette_stream(request, size):
    return await read_async_items(request.stream(), size)


def path_of(workshop, content=None):
    with tempfile.NamedTemporaryFile(dir=workshop.folder, delete=False) as file:
        file.write(workshop.content if content is None else content)
    return Path(file.name)


def opened(workshop, mode="rb"):
    return workshop.cleanup.enter_context(path_of(workshop).open(mode))


def after_header(workshop, mode):
    file = workshop.cleanup.enter_context(
        path_of(workshop, b"number,state\n" + workshop.content).open(mode)
    )
    file.readline()
    return file


def compressed(workshop):
    path = path_of(workshop, gzip.compress(workshop.content))
    return workshop.cleanup.enter_context(gzip.open(path))


def lines_of(workshop):
    return workshop.content.splitlines(keepends=True)


def started_generator(workshop):
    def lines():
        yield from [b"number,state\n", *lines_of(workshop)]

    generator = lines()
    next(generator)
    return generator


def chunks_of_file(workshop):
    file = opened(workshop)
    return iter(lambda: file.read(50), b"")


def async_generator(workshop):
    async def lines():
        for line in lines_of(workshop):
            yield line

    return lines()


def collection_of(workshop):
    collection = workshop.database.lines
    if not collection.find_one():
        collection.insert_many({"line": line} for line in lines_of(workshop))
    return collection


def url_of(workshop):
    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Length", str(len(workshop.content)))
            self.end_headers()
            self.wfile.write(workshop.content)

        def log_message(self, *arguments):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Page)
    workshop.cleanup.callback(server.server_close)
    threading.Thread(target=server.handle_request, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}/"


def streamed_response(workshop):
    session = workshop.cleanup.enter_context(requests.Session())
    session.trust_env = False
    return workshop.cleanup.enter_context(session.get(url_of(workshop), stream=True))


def cut(content, size):
    return content if size < 0 else content[:size]


def read(file, size):
    return file.read(None if size < 0 else size)


def read_items(items, size, convert=bytes):
    content = b""
    for item in items:
        content += convert(item)
        if 0 <= size <= len(content):
            break
    return cut(content, size)


async def read_async_items(items, size):
    content = b""
    async for item in items:
        content += item
        if 0 <= size <= len(content):
            break
    return cut(content, size)


def read_and_close(file, size):
    with file:
        return read(file, size)


def read_as_text(file, size):
    with io.TextIOWrapper(file) as text:
        return text.read(size).encode()


read_rows = partial(read_items, convert=lambda row: ",".join(row).encode() + b"\n")
read_documents = partial(read_items, convert=lambda document: document["line"])
iterator = partial(Source, is_iterator=True)
upload = partial(Source, outcome=WHOLE, is_large=True)

SOURCES = {
    "Flask upload": upload(lambda w: flask_request(w).files["file"], read),
    "Flask files": upload(lambda w: flask_request(w).files, lambda x, n: x["file"].read(n)),
    "Flask request": upload(flask_request, lambda x, n: x.files["file"].read(n)),
    "Flask global": upload(
        partial(flask_request, is_global=True), lambda _, n: flask.request.files["file"].read(n)
    ),
    "Flask global, parsed": upload(
        parsed_flask_request, lambda _, n: flask.request.files["file"].read(n)
    ),
    "Flask global, parsed, by line": Source(
        parsed_flask_request, lambda _, n: read_items(flask.request.files["file"], n), WHOLE
    ),
    "Flask global, parsed and closed": Source(
        parsed_flask_request,
        lambda _, n: read_and_close(flask.request.files["file"].stream, n),
        REFUSED,
    ),
    "Flask global, closed": Source(
        partial(flask_request, is_global=True),
        lambda _, n: read_and_close(flask.request.files["file"].stream, n),
        REFUSED,
    ),
    "Flask global, as text": Source(
        partial(flask_request, is_global=True),
        lambda _, n: read_as_text(flask.request.files["file"].stream, n),
        REFUSED,
    ),
    "Flask cached body": Source(
        partial(flask_request, as_form=False, is_global=True),
        lambda _, n: cut(flask.request.get_data(), n),
        WHOLE,
    ),
    "Flask stream": Source(
        partial(flask_request, as_form=False, is_global=True),
        lambda _, n: flask.request.stream.read(n),
        REFUSED,
    ),
    "Flask stream, by line": Source(
        partial(flask_request, as_form=False), lambda x, n: read_items(x.stream, n), REFUSED
    ),
    "Django upload": upload(lambda w: django_request(w).FILES["file"], read),
    "Django files": upload(lambda w: django_request(w).FILES, lambda x, n: x["file"].read(n)),
    "Django request": upload(django_request, lambda x, n: x.FILES["file"].read(n)),
    "Django ASGI request": upload(
        partial(django_request, is_asgi=True), lambda x, n: x.FILES["file"].read(n)
    ),
    "Django cached body": Source(
        partial(django_request, as_form=False), lambda x, n: cut(x.body, n), WHOLE
    ),
    "Django ASGI cached body": upload(
        partial(django_request, as_form=False, is_asgi=True), lambda x, n: cut(x.body, n)
    ),
    "Django ASGI stream": upload(partial(django_request, as_form=False, is_asgi=True), read),
    "Django stream": Source(partial(django_request, as_form=False), read, REFUSED),
    "FastAPI upload": upload(starlette_upload, lambda x, n: x.file.read(n)),
    "FastAPI upload, awaited": upload(starlette_upload, lambda x, n: x.read(n), is_async=True),
    "FastAPI form": upload(starlette_form, lambda x, n: x["file"].file.read(n)),
    "FastAPI request": upload(starlette_request, read_starlette_form, is_async=True),
    "FastAPI cached body": Source(
        partial(starlette_request, as_form=False), read_starlette_body, WHOLE, is_async=True
    ),
    "FastAPI stream": Source(
        partial(starlette_request, as_form=False), read_starlette_stream, REFUSED, is_async=True
    ),
    "binary file": iterator(opened, read, WHOLE, is_large=True),
    "binary file after its header": iterator(partial(after_header, mode="rb"), read_items, WHOLE),
    "text file after its header": iterator(
        partial(after_header, mode="r"), partial(read_items, convert=str.encode), WHOLE
    ),
    "compressed file": iterator(compressed, read, WHOLE),
    "file in memory": iterator(lambda w: io.BytesIO(w.content), read, WHOLE),
    "file, closed": iterator(opened, read_and_close, REFUSED),
    "stream": iterator(lambda w: Download(w.content), lambda x, n: x.read(n), REFUSED),
    "stream whose copy shares its socket": Source(
        lambda w: LimitedStream(io.BytesIO(w.content), len(w.content)), read, REFUSED
    ),
    "chunks of a file": iterator(chunks_of_file, read_items, REFUSED),
    "buffered stream": iterator(
        lambda w: io.BufferedReader(Download(w.content)), read_items, REFUSED
    ),
    "mapped chunks": iterator(lambda w: map(bytes, chunks_of_file(w)), read_items, REFUSED),
    "validated list": iterator(
        lambda w: pydantic.TypeAdapter(Iterable[bytes]).validate_python(lines_of(w)),
        read_items,
        REFUSED,
    ),
    "async file": iterator(lambda w: AsyncFile(opened(w)), read_async_items, WHOLE, is_async=True),
    "CSV reader": iterator(lambda w: csv.reader(opened(w, "r")), read_rows, REFUSED),
    "generator": iterator(lambda w: (line for line in lines_of(w)), read_items, REFUSED),
    "started generator": iterator(started_generator, read_items, REFUSED),
    "async generator": iterator(async_generator, read_async_items, REFUSED, is_async=True),
    "map of a file": iterator(lambda w: map(bytes, opened(w)), read_items, REFUSED),
    "iterator of a list": iterator(lambda w: iter(lines_of(w)), read_items, WHOLE),
    "cursor": iterator(lambda w: collection_of(w).find(), read_documents, WHOLE, needs_server=True),
    "aggregation": iterator(
        lambda w: collection_of(w).aggregate([]), read_documents, REFUSED, needs_server=True
    ),
    "response, raw": Source(streamed_response, lambda x, n: read(x.raw, n), REFUSED),
    "response, raw chunks": Source(
        streamed_response, lambda x, n: read_items(x.raw.stream(100), n), REFUSED
    ),
    "response, chunks": Source(
        streamed_response, lambda x, n: read_items(x.iter_content(100), n), WHOLE
    ),
    "response, content": Source(streamed_response, lambda x, n: cut(x.content, n), WHOLE),
    "urlopen": iterator(lambda w: w.cleanup.enter_context(urlopen(url_of(w))), read, REFUSED),  # noqa: S310
}
