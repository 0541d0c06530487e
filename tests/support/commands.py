"""What a client sends to its server."""

from __future__ import annotations

from typing import Any

from pymongo.monitoring import (
    CommandFailedEvent,
    CommandListener,
    CommandStartedEvent,
    CommandSucceededEvent,
)


class CommandLog(CommandListener):
    """Remember what a client sends, in order; the driver's own second tries are sends too. Thread-safe.

    Attributes:
        failures: the commands that had no reply, or one that said no.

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
        """Return the commands sent that have one of these names; without a name all."""
        return [
            dict(event.command)
            for event in list(self._started)
            if not names or event.command_name in names
        ]

    def sends(self, *names: str) -> int:
        """Count them, e.g. `sends("insert")`."""
        return len(self.commands(*names))

    def clear(self) -> None:
        """Forget everything so far."""
        self.failures.clear()
        self._started.clear()

    def started(self, event: CommandStartedEvent) -> None:
        """Take note; called by the driver."""
        self._started.append(event)

    def succeeded(self, event: CommandSucceededEvent) -> None:
        """Do nothing; called by the driver."""

    def failed(self, event: CommandFailedEvent) -> None:
        """Take note; called by the driver."""
        self.failures.append(event)
