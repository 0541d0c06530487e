"""What an app consists of, for `App` itself, the command line and the test utilities."""

from typing import Protocol

from saferetry._client.driver.types import AnyClient
from saferetry._handlers.idempotency.former_keys import FormerKeyStore
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.idempotency.store import RecordStore
from saferetry._worker.consumer.topic import Topic
from saferetry._worker.outbox.calls.functions import AfterCommitFunction
from saferetry._worker.outbox.store import OutboxStore
from saferetry.errors import ConfigurationError


class Registry:
    """An app's decorated functions and its stores. Only `App` changes it.

    Args:
        app: the app's name.

    Attributes:
        handlers: those of `App.once` and `App.topic`, by name.
        topics: the subscriptions, in the order of their definition.
        functions: the after-commit functions, by name.
        was_cut_short: whether the latest run has ended at its `shutdown_timeout`, with work undone.
    """

    def __init__(self, app: str) -> None:
        self.handlers: dict[str, Handler] = {}
        self.topics: list[Topic] = []
        self.functions: dict[str, AfterCommitFunction] = {}
        self.was_cut_short = False
        self._app = app
        self._once_names: set[str] = set()
        self._stores: tuple[RecordStore, OutboxStore] | None = None

    @property
    def client(self) -> AnyClient | None:
        """The client of the stores, or None until there is one."""
        return None if self._stores is None else self.records.client

    @property
    def records(self) -> RecordStore:
        """The idempotency records. Without a client, this raises `ConfigurationError`."""
        return self._require_stores()[0]

    @property
    def outbox(self) -> OutboxStore:
        """The pending messages and calls. Without a client, this raises `ConfigurationError`."""
        return self._require_stores()[1]

    def use(self, client: AnyClient, database: str) -> None:
        """Replace the stores with those in this database."""
        self._stores = FormerKeyStore(client, database), OutboxStore(self._app, client, database)

    def add(self, handler: Handler, topic: Topic | None) -> None:
        """Add the handler of `App.once`, or that of a topic in place of the topic's former one.

        Raises:
            ConfigurationError: a topic would share its keys with an `App.once` function.
        """
        if topic is None:
            for each in self.topics:
                _refuse_shared_name(each, {handler.name})
            self._once_names.add(handler.name)
        else:
            _refuse_shared_name(topic, self._once_names)
            self.topics[:] = [*(each for each in self.topics if each.name != topic.name), topic]
        self.handlers[handler.name] = handler

    def _require_stores(self) -> tuple[RecordStore, OutboxStore]:
        if self._stores is None:
            raise ConfigurationError(
                f"App {self._app!r} has no client yet: set app.client before the first call"
            )
        return self._stores


def _refuse_shared_name(topic: Topic, once_names: set[str]) -> None:
    """Refuse records that two handlers would write, if the topic's called the function."""
    keys = topic.keys
    if keys is None or keys.name not in once_names:
        return
    if keys.has_default_name:
        raise ConfigurationError(
            f"{topic.name}: the topic's keys are stored under its name, which an @app.once "
            "function has too. Give the one without completed work another name=..."
        )
    raise ConfigurationError(
        f"{topic.name}: name={keys.name!r} belongs to an @app.once function. If only this topic "
        "calls it, remove that decorator, and the topic takes its keys over. If it has other "
        "callers, keep it, and call it from a topic without key="
    )


class _HasRegistry(Protocol):
    _registry: Registry


def registry_of(app: _HasRegistry) -> Registry:
    """Return the registry of an `App`, which has no public attribute for it."""
    return app._registry
