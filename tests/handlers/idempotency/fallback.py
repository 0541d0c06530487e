"""A decorator whose `on_failure` shows that an error was blamed on the call."""

from typing import Any

from saferetry import Failure
from tests.support.service import Service


def once_with_fallback(service: Service) -> Any:
    async def blame(failure: Failure) -> str:
        return "blamed"

    return service.once(on_failure=service.api.function(blame))
