"""A repeated request cannot get what a handler has set on FastAPI's injected response."""

import pytest
from fastapi import FastAPI, Response
from fastapi.testclient import TestClient

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import AsyncMockClient, MockClient
from tests.support import random_name
from tests.support.driving import done


@pytest.mark.parametrize("same", [None, ()])
def test_an_endpoint_with_a_response_is_refused_at_its_first_request(api, same):
    web = FastAPI()
    app = App(random_name("app"), AsyncMockClient() if api.is_async else MockClient())

    @web.post("/seats/{seat}", status_code=201)
    @app.once(key="seat", same=same)
    @api.function
    async def reserve(seat: int, response: Response):
        response.status_code = 409
        return "taken"

    with pytest.raises(ConfigurationError, match="sets on 'response'"):
        TestClient(web).post("/seats/7")


async def test_a_finished_response_is_an_ordinary_argument(service):
    @service.once(same=())
    async def audit(key, response):
        await service.insert(response.status_code)

    await done(audit("request-1", Response(status_code=204)))

    assert service.stored() == [204]
