"""A retry decorator must not run inside the transaction."""

import functools

import pytest
import tenacity

from saferetry.errors import ConfigurationError
from tests.support.driving import done

retry = tenacity.retry(stop=tenacity.stop_after_attempt(3))


@pytest.fixture
def flaky(service):
    async def flaky(key):
        service.runs += 1
        await service.insert(service.runs)
        if service.runs < 3:
            raise TimeoutError

    return service.api.function(flaky)


async def test_retry_decorator_inside_the_transaction_is_refused(service, flaky):
    async def trace(key):
        return await done(retry(flaky)(key))

    traced = functools.wraps(retry(flaky))(service.api.function(trace))
    for decorator, function in [
        (service.app.once(key="key"), retry(flaky)),
        (service.app.once(key="key"), traced),
        (service.app.once(key="key", on_failure=retry(flaky)), flaky),
        (service.app.topic("orders"), retry(flaky)),
    ]:
        with pytest.raises(ConfigurationError, match=r"tenacity .* retry_on="):
            decorator(function)
    service.app.topic("orders", transaction=False)(retry(flaky))


async def test_retry_decorator_around_the_handler_commits_only_the_last_try(service, flaky):
    await done(retry(service.app.once(key="key")(flaky))("k"))
    assert service.stored() == [3]
