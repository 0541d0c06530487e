"""`saferetry.header`, which takes an idempotency key from a header of a Kafka message."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from saferetry._base.validation import require
from saferetry._error_details import free_of_data
from saferetry._handlers.identity.messages import message_of
from saferetry.errors import ConfigurationError


@dataclass(frozen=True, slots=True)
class HeaderKey:
    """The key function that `header` returns."""

    name: str

    def __call__(self, message: object) -> object:
        """Return the value of the message's last header with this name, as Kafka's clients do.

        Raises:
            TypeError: the header is missing or empty.
            ConfigurationError: the argument is not a Kafka message.
        """
        identity = message_of(message)
        if identity is None:
            raise ConfigurationError(
                f"key=header({self.name!r}) needs a Kafka message as the handler's first "
                f"argument, not a {type(message).__name__}"
            )
        if value := dict(identity.headers).get(self.name):
            return value
        problem = f"the idempotency key is the header {self.name!r}, which is missing or empty"
        raise free_of_data(TypeError(problem))


def header(name: str) -> Callable[[Any], object]:
    """Return a `key=` that takes the idempotency key from a header of each Kafka message.

    A message fails if it lacks the header, or if the header is empty.

    Args:
        name: the header's name. If a message has it several times, the last value counts.

    Raises:
        ConfigurationError: the name is empty, or is not a string.

    Example:
        @app.topic("orders", key=saferetry.header("saferetry-id"), same=())
        def on_order(order: Order) -> None: ...
    """
    require(isinstance(name, str) and name, f"header takes a header's name, not {name!r}")
    return HeaderKey(name)
