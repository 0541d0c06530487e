"""Lets `saferetry.testing` take a reply away from the driver."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from saferetry._client.driver.types import AnyClient, AnySession, Document


@contextmanager
def intercept_replies(client: AnyClient, on_reply: Callable[[Document], None]) -> Iterator[None]:
    """Call a function with each command whose reply has arrived, before the driver reads it.

    What the function raises takes the place of the reply. This also works on a plain client.
    """
    commands: dict[int, Document] = {}  # the latest one, by the `id` of its session
    send: Any = client._send_cluster_time
    receive: Any = client._process_response

    def before_send(command: Document, session: AnySession | None) -> None:
        commands[id(session)] = command
        send(command, session)

    def before_receive(reply: Document, session: AnySession | None) -> Any:
        if command := commands.get(id(session)):
            on_reply(command)
        return receive(reply, session)

    with (
        mock.patch.object(client, "_send_cluster_time", before_send),
        mock.patch.object(client, "_process_response", before_receive),
    ):
        yield
