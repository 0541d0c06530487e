"""The list of a handler's HTTP requests, under the libraries with which users mock them."""

import asyncio
import sys
from contextlib import suppress
from functools import partial
from unittest import mock

import httpx
import httpx2
import pytest
import requests
import requests_mock
import responses
import respx
from fastapi import FastAPI

from saferetry import App, AsyncMongoClient, outside_transaction
from saferetry._tools.rerun_plugin.report import summary
from saferetry._tools.rerun_plugin.rerunner import Rerunner
from saferetry.testing import MockClient, drain
from tests.tools.rerun_plugin.running import line_of, places_in

URL = "http://127.0.0.1/forms?token=secret"

line = partial(line_of, __file__)


def call_in_handler(send):
    client = MockClient()

    @App("forms", client).once(key="key")
    def submit(key):
        client.test.forms.insert_one({})
        send()

    submit(7)


@pytest.fixture(params=["responses", "requests-mock"])
def service(request):
    """Either library's mock. Both have a method for each HTTP method."""
    is_responses = request.param == "responses"
    with responses.RequestsMock() if is_responses else requests_mock.Mocker() as mocker:
        yield mocker


@pytest.mark.parametrize("method", ["POST", "PUT", "PATCH", "DELETE"])
def test_a_request_is_listed_without_its_url_or_body(found, service, method):
    route = getattr(service, method.lower())(URL)
    call_in_handler(lambda: requests.request(method.lower(), URL, data="secret", timeout=5))  # any
    findings = found()
    assert places_in(summary(findings)) == [f"{line('any')}: {method} (from submit)"]
    assert (route.call_count, findings.breaches) == (2, [])
    assert "secret" not in repr(findings)
    assert "deploy `saferetry run`" in summary(findings).replace("\n", " ")


def test_only_the_changing_requests_of_the_handler_itself_are_listed(found, service):
    route = service.post(URL)
    service.get(URL)
    client = MockClient()
    app = App("forms", client)

    @app.after_commit
    def confirm():
        requests.post(URL, timeout=5)

    @app.once(key="key")
    def submit(key):
        confirm()
        with requests.Session() as session:
            session.get(URL)
            session.send(requests.Request("POST", URL).prepare())  # prepared
            with outside_transaction():
                session.post(URL)  # outside

    submit(7)
    drain(app)
    assert route.call_count == 5
    assert places_in(summary(found())) == [
        f"{line(each)}: POST (from submit)" for each in ("prepared", "outside")
    ]


def test_a_request_that_times_out_is_listed(found):
    def send():
        with suppress(httpx.ReadTimeout):
            httpx.post(URL)  # timeout

    with respx.mock() as service:
        service.post(URL).mock(side_effect=httpx.ReadTimeout)
        call_in_handler(send)
    assert places_in(summary(found())) == [f"{line('timeout')}: POST (from submit)"]


@pytest.mark.parametrize("library", [httpx, httpx2])
def test_a_url_in_place_of_the_method_is_not_printed(found, library):
    def send():
        with library.Client(
            transport=library.MockTransport(lambda _: library.Response(200))
        ) as http:
            http.request(URL, URL)
            http.post(URL)  # transport

    call_in_handler(send)
    assert places_in(summary(found())) == [f"{line('transport')}: POST (from submit)"]


async def test_an_async_application_is_told_from_its_test_client(found, mongod, database_name):
    client = AsyncMongoClient(mongod.uri)
    web = FastAPI()

    @web.post("/forms/{key}")
    async def view(key: str):
        await submit(key)

    @App("forms", client, database=database_name).once(key="key")  # handler
    async def submit(key):
        await client[database_name].forms.insert_one({})
        async with httpx.AsyncClient() as http:
            await http.post(URL)  # awaited
            await asyncio.gather(http.get(URL), http.delete(URL))

    async with client, httpx.AsyncClient(transport=httpx.ASGITransport(web)) as browser:
        with respx.mock() as service:
            route = service.route(url=URL)
            for key in "ab":
                assert (await browser.post(f"http://127.0.0.1/forms/{key}")).is_success
            assert route.call_count == 12
    assert places_in(summary(found())) == [
        f"{line('handler')}: DELETE (from submit)",
        f"{line('awaited')}: POST (from submit)",
    ]


@pytest.mark.parametrize("stand_in", [None, mock.MagicMock()], ids=["absent", "stub"])
def test_a_library_is_watched_from_its_import_to_the_end_of_the_run(monkeypatch, stand_in):
    original = httpx.Request.__init__
    monkeypatch.setitem(sys.modules, "httpx", stand_in)

    def send():
        sys.modules["httpx"] = httpx
        with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200))) as http:
            http.post(URL)  # late

    rerunner = Rerunner()
    with rerunner.installed():
        call_in_handler(send)
    assert places_in(summary(rerunner.take_findings())) == [f"{line('late')}: POST (from submit)"]
    assert httpx.Request.__init__ is original
