"""A command listener that records what a client sends."""

from __future__ import annotations

from typing import Any

from pymongo.monitoring import (
    CommandFailedEvent,
    CommandListener,
    CommandStartedEvent,
    CommandSucceededEvent,
)


class CommandLog(CommandListener):
    """Record a client's commands in order, including PyMongo's own retries. Thread-safe.

    Attributes:
        failures: The events of commands that got an error reply or no reply.

    Example:
        log = CommandLog()
        client = MongoClient(uri, event_listeners=[log])
        client.shop.orders.insert_one({})
        assert log.names() == ["insert"]
    """

    def __init__(self) -> None:
        self.failures: list[CommandFailedEvent] = []
        self._started: list[CommandStartedEvent] = []

    def names(self) -> list[str]:
        """Return the names of the commands sent."""
        return [event.command_name for event in list(self._started)]

    def commands(self, *names: str) -> list[dict[str, Any]]:
        """Return the commands sent with one of these names, or all if no name is given."""
        return [
            dict(event.command)
            for event in list(self._started)
            if not names or event.command_name in names
        ]

    def unanswered(self, *names: str) -> list[dict[str, Any]]:
        """Return the commands with one of these names to which no reply has arrived."""
        # The driver describes its own errors by their type, and the server's by the reply.
        lost = {event.request_id for event in list(self.failures) if "errtype" in event.failure}
        return [
            dict(event.command)
            for event in list(self._started)
            if event.command_name in names and event.request_id in lost
        ]

    def sends(self, *names: str) -> int:
        """Count the commands sent with one of these names, or all if no name is given."""
        return len(self.commands(*names))

    def servers(self, name: str) -> set[tuple[str, int | None]]:
        """Return the addresses to which the commands of this name were sent."""
        return {event.connection_id for event in list(self._started) if event.command_name == name}

    def clear(self) -> None:
        """Discard the recorded commands and failures."""
        self.failures.clear()
        self._started.clear()

    def started(self, event: CommandStartedEvent) -> None:
        """Record a command that the driver is sending."""
        self._started.append(event)

    def succeeded(self, event: CommandSucceededEvent) -> None:
        """Ignore a successful reply."""

    def failed(self, event: CommandFailedEvent) -> None:
        """Record a failed command."""
        self.failures.append(event)
