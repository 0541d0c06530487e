"""The decorator `handler` of release 0.1."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from saferetry._base.proof import CompoundCall
from saferetry._base.steps import Steps, run, run_async
from saferetry._compat import interception
from saferetry._compat.clients import is_ours
from saferetry._compat.errors import require
from saferetry._compat.execution import BudgetOption, HandlerCall, Options, Recoverer
from saferetry._compat.keys import RecordKey
from saferetry._compat.markers import MarkerStore
from saferetry._compat.settings import settings_of
from saferetry._compat.transactional import TransactionalCall
from saferetry._driver.types import AnyClient
from saferetry._idempotency.decorated import DecoratedFunction
from saferetry._idempotency.handler import Exceptions
from saferetry._poll_budget import Budget

Guarantee = Literal["process", "transaction"]

interception.install()


def handler(
    fn: Any = None,
    *,
    key: object = None,
    guarantee: Guarantee = "process",
    client: AnyClient | None = None,
    budget: BudgetOption = None,
    retry_on: Exceptions = (),
    fatal: Exceptions = (),
    recoverer: Recoverer | None = None,
    digest: Callable[[Any], bytes] | None = None,
    store_result: bool = False,
    derive_ids: bool = False,
    name: str | None = None,
) -> Any:
    """Run each call of a function as a record. Deprecated: use `App.once`.

    Raises:
        ConfigurationError: the function or an option is unsuitable.
    """
    if guarantee == "transaction":
        require(key is not None, 'handler: guarantee "transaction" needs key=')
    else:
        require(guarantee == "process", 'handler: guarantee must be "process" or "transaction"')
        require(
            digest is None and not store_result,
            'handler: digest and store_result need guarantee="transaction"',
        )
    require(
        not derive_ids or (key is not None and guarantee == "process"),
        'handler: derive_ids is for guarantee "process" with key=',
    )
    require(
        not isinstance(budget, Budget),
        "handler: a Budget would run out once for all records: give seconds, or a callable",
    )
    require(client is None or is_ours(client), "handler: client= must be a saferetry.MongoClient")
    _check_exceptions("retry_on", retry_on)
    _check_exceptions("fatal", fatal)
    if key is not None and not callable(key):
        key = RecordKey.of(key)
    call_class = TransactionalCall if guarantee == "transaction" else HandlerCall

    def decorate(function: Any) -> Any:
        plain = getattr(function, "__func__", function)
        _check_function(plain, recoverer)
        options = Options(
            name=_name_of(plain, name, must_be_stable=key is not None),
            is_named=name is not None,
            is_async=inspect.iscoroutinefunction(plain),
            key=key,
            client=client,
            budget=budget,
            retry_on=retry_on,
            fatal=fatal,
            recoverer=recoverer,
            digest=digest,
            store_result=store_result,
            derive_ids=derive_ids,
        )

        def call(wrapped: Any, _instance: object, args: Any, kwargs: Any) -> Any:
            def steps() -> Steps[Any]:
                # `partial` would merge with a handler that is one, and shift the first argument.
                target = wrapped.__call__ if isinstance(wrapped, partial) else wrapped
                with CompoundCall():
                    return (yield from call_class(options, partial(target, *args, **kwargs)).run())

            return run_async(steps()) if options.is_async else run(steps())

        decorated = DecoratedFunction(function, call)
        decorated._self_guarantee = guarantee
        decorated._self_options = options
        return decorated

    return decorate if fn is None else decorate(fn)


def is_transactional(function: object) -> bool:
    """Return whether a function or bound method is a handler with guarantee "transaction"."""
    decorated = getattr(function, "_self_parent", None) or function
    return getattr(decorated, "_self_guarantee", None) == "transaction"


def locate_markers(
    function: Any, client: AnyClient, app: str, keys: Iterable[object]
) -> tuple[str, str, list[dict[str, object]]]:
    """Return the database, the collection and the IDs of a handler's possible markers.

    Its key function may choose any group. That of the settings and the app's name are tried.
    """
    options: Options = function._self_options
    settings = options.settings
    record_keys = [
        replace(RecordKey.of(key), group=group, epoch=settings.epoch)
        for key in keys
        for group in (settings.group, app)
    ]
    ids = [{**key.parts, "name": options.name} for key in record_keys]
    return MarkerStore.of(client).database, settings_of(client).marker_collection, ids


def _check_exceptions(option: str, given: object) -> None:
    classes = given if isinstance(given, tuple) else (given,)
    require(
        all(isinstance(each, type) and issubclass(each, BaseException) for each in classes),
        f"handler: {option} must be an exception class or a tuple of them",
    )


def _check_function(function: object, recoverer: Recoverer | None) -> None:
    require(callable(function), f"handler: decorate a function, not {type(function).__name__}")
    require(
        not (inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)),
        "handler: a generator function would write after the call has returned. Return a list",
    )
    require(
        inspect.iscoroutinefunction(function) or not inspect.iscoroutinefunction(recoverer),
        "handler: an async recoverer needs an async handler",
    )


def _name_of(function: object, explicit: str | None, *, must_be_stable: bool) -> str:
    """Return the name in the markers, exactly as 0.1 derived it."""
    if explicit is not None:
        require(isinstance(explicit, str) and explicit, "handler: name must be non-empty text")
        return explicit
    qualified = getattr(function, "__qualname__", type(function).__qualname__)
    name = f"{getattr(function, '__module__', '')}.{qualified}"
    is_stable = not any(part in name for part in ("__main__", "<locals>", "<lambda>"))
    require(
        is_stable or not must_be_stable,
        f"handler: {name} may have another name in another process: give name=",
    )
    return name
