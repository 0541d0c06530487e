"""A view can return a handler's body and status, also for a repeated request."""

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


@pytest.mark.parametrize(
    "result", [(DECLINED, 402), (DECLINED, HTTPStatus.PAYMENT_REQUIRED, {"Retry-After": "5"})]
)
def test_a_body_is_sent_with_its_status(service, caplog, result):
    client = client_of(handler_that_returns(service, result))
    for response in (client.post("/a"), client.post("/a")):
        assert (response.status_code, response.json) == (402, DECLINED)
        assert response.headers.get("Retry-After") == ("5" if result[2:] else None)
    assert "plain BSON" not in caplog.text


def test_a_view_may_convert_the_result_itself(service):
    pay = handler_that_returns(service, (DECLINED, 402))
    client = client_of(lambda key: tuple(pay(key)))
    assert [client.post("/a").status_code for _ in range(2)] == [402, 402]


def test_a_list_is_still_sent_as_json(service):
    response = client_of(handler_that_returns(service, [DECLINED, 402])).post("/a")
    assert (response.status_code, response.json) == (200, [DECLINED, 402])
