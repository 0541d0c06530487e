"""A tuple comes back as a list, which Flask sends with status 200. The log says so."""

from http import HTTPStatus

import flask
import pytest

from tests.support.service import sync_only

pytestmark = sync_only

DECLINED = {"error": "declined"}


def handler_that_returns(service, result):
    @service.app.once(key="key")
    def pay(key):
        service.db.payments.insert_one({"_id": key})
        return result

    return pay


def client_of(view):
    web = flask.Flask(__name__)
    web.add_url_rule("/<key>", "pay", view, methods=["POST"])
    return web.test_client()


def warnings(caplog):
    return [line for line in caplog.messages if "Flask" in line]


@pytest.mark.parametrize(
    "result", [(DECLINED, 402), (DECLINED, HTTPStatus.PAYMENT_REQUIRED, {"Retry-After": "5"})]
)
def test_a_body_with_a_status_is_reported_once_with_a_remedy_that_works(service, caplog, result):
    pay = handler_that_returns(service, result)

    def unpacking_view(key):
        body, status, *headers = pay(key)
        return body, status, *headers

    assert client_of(pay).post("/a").status_code == 200
    mended = client_of(unpacking_view)
    assert [mended.post(path).status_code for path in ("/a", "/b")] == [402, 402]

    (warning,) = warnings(caplog)
    assert "unpack" in warning


def test_nothing_is_reported_outside_a_request(service, caplog):
    assert handler_that_returns(service, (DECLINED, 402))("a") == [DECLINED, 402]
    assert warnings(caplog) == []


@pytest.mark.parametrize("result", [("order", True), ("order", 250), (), [DECLINED, 402]])
def test_other_results_are_not_reported(service, caplog, result):
    assert client_of(handler_that_returns(service, result)).post("/a").json == list(result)
    assert warnings(caplog) == []
