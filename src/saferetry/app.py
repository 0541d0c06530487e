"""`App`: names a service, and makes its handlers' effects in MongoDB take place once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, ParamSpec, TypeVar

import pymongo
import wrapt

from saferetry import events
from saferetry._driver import half_of
from saferetry._joining import join_records
from saferetry._kafka.topic import Topic
from saferetry._validation import extra, is_count, require
from saferetry.calls import Call
from saferetry.client import AsyncMongoClient, MongoClient
from saferetry.errors import ConfigurationError
from saferetry.handlers import Exceptions, Handler, Key, check_name, claim_name, message_of
from saferetry.records.entries import Entries
from saferetry.records.once import Failure, run

P = ParamSpec("P")
R = TypeVar("R")
_NO_CLIENT = "App {!r} has no client yet: set app.client before the first call"


class App:
    """A service whose handlers take effect once in MongoDB, whoever calls them how often.

    Args:
        name: the service's name. It is part of every record's name: a new name does everything again.
        client: a `saferetry.MongoClient` or `AsyncMongoClient`; or set `app.client` before the first call.
        database: where done records are remembered; by default the client's default database.

    Raises:
        ConfigurationError: the client is not saferetry's, or names no database.

    Example:
        app = App("billing", MongoClient("mongodb://localhost:27017/shop?replicaSet=rs0"))

        @app.once(key="order_id")
        def refund(order_id, amount): ...
    """

    def __init__(self, name: str, client: Any = None, *, database: str | None = None) -> None:
        require(
            isinstance(name, str) and name, f"App(name) must be the service's name, not {name!r}"
        )
        require(
            database is None or isinstance(database, str),
            f"App(database=...) is a name, not {type(database).__name__}",
        )
        self.name = name
        self._database = self._used_database = (
            database  # as given; and where the client's default is known, that
        )
        self._handlers: dict[str, Handler] = {}
        self._topics: list[Topic] = []
        self._runners: list[Any] = []
        self._client: Any = None
        self._entries: Entries | None = None
        if client is not None:
            self.client = client

    @property
    def client(self) -> Any:
        """The client whose operations are part of the records."""
        return self._client

    @client.setter
    def client(self, client: Any) -> None:
        require(
            isinstance(client, MongoClient | AsyncMongoClient),
            f"App {self.name!r} needs a client of saferetry's, not {type(client).__module__}.{type(client).__qualname__}: "
            "from saferetry import MongoClient",
        )
        try:
            database = self._database or client.get_default_database().name
        except pymongo.errors.ConfigurationError:
            raise ConfigurationError(
                f"App {self.name!r} does not know where to remember its records: name a database in the client's URI "
                "(mongodb://host/shop) or with App(..., database=...)"
            ) from None
        for handler in self._handlers.values():
            handler.check_client(client)
            claim_name(self.name, database, handler)
        self._client, self._used_database = client, database
        self._entries = Entries(client, database, client._saferetry)
        join_records()

    def once(
        self,
        *function: Any,
        key: Key = None,
        same: list[str] | tuple[str, ...] | None = None,
        retry_on: Exceptions = (),
        on_failure: Callable[[Failure], Any] | None = None,
        name: str | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Decorate a function, whose effects in MongoDB then take place once for each key.

        All its operations with the app's client become one transaction. It may run more than once until that is committed;
        later calls with the same key get the stored result. A function that wrote nothing and returned None, as there was
        nothing to do yet, runs again.

        Args:
            *function: none: it is decorated by what this returns.
            key: names this piece of work: the name of a parameter, or a function of some or all parameters. Text, whole
                numbers, UUIDs and bytes will do. Without it the first argument must be a Kafka message. Prefix keys that
                clients choose with who sent them, or one user gets another's result. Where a method writes to collections
                that differ by object, the key must tell them apart.
            same: the parameters that must be equal in a repeated call, where others change each time.
            retry_on: exceptions of the handler's own after which it runs again.
            on_failure: gets a `Failure` in place of the caller's exception; what it writes and returns is the record's. Where
                no key could be made there is no record, and it runs at each call.
            name: the handler's name in the records, for functions that are renamed or share a name.

        Raises:
            ConfigurationError: it cannot work; the message says what to change.
        """
        require(not function, "write @app.once(key=...), with parentheses")

        def decorate(function: Callable[P, R]) -> Callable[P, R]:
            return self._add(Handler(function, key, same, retry_on, on_failure, name), function)

        return decorate

    def topic(
        self,
        topic: str,
        *,
        together: int = 1,
        batch: bool = False,
        retry_on: Exceptions = (),
        dead_letters: str | None = None,
        on_failure: Callable[[Failure], Any] | None = None,
        stop_after: int | None = 10,
        transaction: bool = True,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Decorate a function that gets each message of a Kafka topic when the app runs.

        What a handler keeps in memory from one message to the next is lost when it runs again: to collect messages, take
        `batch=True`. One that takes longer than `max.poll.interval.ms` (five minutes) ends `run`.

        Args:
            topic: its name. An app has one handler for each topic.
            together: up to so many messages share a transaction, which is faster. What the handler does outside MongoDB may
                then be repeated for messages that did not fail.
            batch: the handler gets a list of messages, up to `together` (500 by default).
            retry_on: exceptions of the handler's own after which the partition rests a second and tries again, without end.
            dead_letters: a topic for messages that fail. Without it and `on_failure` the exception ends `run`.
            on_failure: gets a `Failure`; what it writes takes the place of the message's effects.
            stop_after: `run` ends after so many failures in a row; None: never.
            transaction: False: at least once, for handlers that make collections or indexes.

        Raises:
            ConfigurationError: it cannot work; the message says what to change.
        """
        require(
            isinstance(topic, str) and topic,
            f'write @app.topic("orders"), with one topic\'s name, not {topic!r}',
        )
        require(is_count(together), f"{topic}: together is a whole number from 1, not {together!r}")
        require(
            stop_after is None or is_count(stop_after),
            f"{topic}: stop_after is a whole number from 1, or None",
        )
        is_topic = dead_letters is None or (
            isinstance(dead_letters, str) and dead_letters not in ("", topic)
        )
        require(
            is_topic, f"{topic}: dead_letters is the name of another topic, not {dead_letters!r}"
        )

        def decorate(function: Callable[P, R]) -> Callable[P, R]:
            handler = Handler(
                function, _first_message if batch else None, None, retry_on, on_failure, None
            )
            handler.check_takes_one_argument()
            is_new = all(each.name != topic for each in self._topics)
            require(
                is_new,
                f"the topic {topic!r} has a handler already: a second one belongs to an app of its own",
            )
            has_both = dead_letters is not None and on_failure is not None
            require(
                not has_both,
                f"{handler.origin}: failed messages go to another topic, or to on_failure, not both",
            )
            needs_one = on_failure is not None or (together > 1 and not batch)
            require(
                transaction or not needs_one,
                f"{handler.origin}: on_failure and together need a transaction",
            )
            size = 500 if batch and together == 1 else together
            self._topics.append(
                Topic(topic, handler, size, batch, dead_letters, stop_after, transaction)
            )
            return self._add(handler, function)

        return decorate

    def run(self, kafka: str | Mapping[str, Any], *, workers: int = 1) -> None:
        """Consume the app's topics until SIGTERM, SIGINT or `stop`.

        In another thread than the main one, as with `await asyncio.to_thread(app.run, kafka)`, signals do not end it: let them
        call `stop`.

        Args:
            kafka: "host:port", or settings of librdkafka's. The app's name is the consumer group. `auto.offset.reset` is
                "earliest" unless given.
            workers: how many partitions are at work at a time.

        Raises:
            ConfigurationError: it cannot work; the message says what to change.
            SafeRetryError: it cannot go on; the message says where, and what to do.
        """
        with extra("kafka"):
            from saferetry._kafka.runner import Runner  # noqa: PLC0415 - the extra brings what it needs
        require(
            isinstance(kafka, str | Mapping),
            f'app.run(kafka) takes "host:port" or a dict of settings, not {kafka!r}',
        )
        require(is_count(workers), f"app.run: workers is a whole number from 1, not {workers!r}")
        require(
            self._topics,
            f"App {self.name!r} has no topic: decorate a function with @app.topic(...)",
        )
        in_loop = asyncio._get_running_loop() is not None
        require(
            not in_loop,
            "app.run would block this event loop: await asyncio.to_thread(app.run, kafka)",
        )
        if self._entries is None:
            raise ConfigurationError(_NO_CLIENT.format(self.name))
        runner = Runner(self.name, self._client, self._entries, self._topics, kafka, workers)
        self._runners.append(runner)
        try:
            runner.run()
        except BaseException as exc:
            events.tell("stopped", app=self.name, handler=None, seconds=0.0, exc=exc)
            raise
        finally:
            self._runners.remove(runner)

    def stop(self) -> None:
        """Let each `run` of this app end soon. Thread-safe."""
        for runner in tuple(self._runners):
            runner.stop()

    def health(self) -> list[dict[str, Any]]:
        """Say how each Kafka partition of this process is, for a probe or a page. Thread-safe.

        Returns:
            For each partition: `partition` ("orders/3"), `lag` (messages behind the log's end, as last heard from Kafka),
            `at_work` (seconds of the group at work, or None), `rests` (whether its next message cannot be done now) and
            `moved` (seconds since progress was committed). Nothing while no partition is assigned.

        Example:
            is_alive = all((place["at_work"] or 0) < 60 for place in app.health())
        """
        return [place for runner in tuple(self._runners) for place in runner.health()]

    def _add(self, handler: Handler, function: Callable[P, R]) -> Callable[P, R]:
        if self._client is not None:
            handler.check_client(self._client)
        claim_name(self.name, self._used_database, handler)
        self._handlers[handler.name] = handler
        return _Decorated(function, partial(self._call, handler))

    def _call(
        self, handler: Handler, wrapped: Callable[..., Any], instance: Any, args: Any, kwargs: Any
    ) -> Any:
        if self._entries is None:
            raise ConfigurationError(_NO_CLIENT.format(self.name))
        check_name(self.name, self._used_database, handler)
        bound = handler.bind(instance, args, kwargs)
        try:
            key = handler.key_of(bound)
        except Exception as exc:
            if handler.on_failure is None or isinstance(exc, ConfigurationError):
                raise
            return handler.on_failure(Failure(handler.name, None, bound.arguments, exc, 0))
        record = handler.record_of(self.name, instance, bound, key)
        return half_of(self._client).play(
            run(Call(record, handler, wrapped, bound), self._client, self._entries)
        )


class _Bound(wrapt.BoundFunctionWrapper):  # type: ignore[type-arg]
    """A decorated method of an object; it is pickled and copied with its object, as methods are."""

    __copy__ = __deepcopy__ = None  # type: ignore[assignment]  # else `copy` asks these

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return getattr, (
            self._self_owner if self._self_instance is None else self._self_instance,
            self.__name__,
        )


class _Decorated(wrapt.FunctionWrapper):  # type: ignore[type-arg]
    """A decorated function; it is pickled and copied by its name, as functions are."""

    __bound_function_wrapper__ = _Bound
    __copy__ = __deepcopy__ = None  # type: ignore[assignment]  # else `copy` asks these

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if args and isinstance(args[0], type) and hasattr(args[0], self.__wrapped__.__name__):
            # From Python 3.13 on `classmethod` passes the class as an argument.
            return self.__get__(args[0], type(args[0]))(*args[1:], **kwargs)
        return super().__call__(*args, **kwargs)

    def __reduce_ex__(self, _protocol: Any) -> str:
        return self.__wrapped__.__qualname__


def _first_message(messages: list[Any]) -> str:
    """Return the key of a batch that is passed by hand."""
    first = message_of(messages[0]) if messages else None
    return f"{first and first.place}+{len(messages)}"
