"""Where each call of a decorated function begins: it is checked, identified and then run."""

import sys
from collections.abc import Callable, Mapping
from functools import partial
from inspect import BoundArguments
from typing import Any, NoReturn, Protocol

from saferetry._base.blame import UnusableValueError, call_handler
from saferetry._base.proof import CompoundCall, as_compound_call
from saferetry._base.steps import Steps, run_async
from saferetry._base.tracebacks import ShortTracebacks, run_for_caller
from saferetry._client.driver.types import AnyClient
from saferetry._engine.attempt.model import Failed, Failure
from saferetry._engine.attempt.verdict import Verdict, decide
from saferetry._engine.transaction.deployment import deployment_of
from saferetry._handlers.idempotency.batch import BatchInvocation
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.idempotency.invocation import Invocation
from saferetry._handlers.idempotency.once import fail_without_key, run_once
from saferetry._handlers.idempotency.store import RecordStore
from saferetry._handlers.identity.call import CallIdentity


class _Stores(Protocol):
    @property
    def records(self) -> RecordStore: ...


class Owner(Protocol):
    """What a call reads of its handler's `App`, which may have got another client since."""

    name: str
    _name_scope: str

    @property
    def _registry(self) -> _Stores: ...


class TopicCalls(Protocol):
    """What is different when the application itself calls the handler of a topic."""

    def check_callable(self) -> None:
        """Refuse a handler that only the worker may call."""

    def check(self, arguments: Mapping[str, object], /) -> None:
        """Refuse arguments from which no key can be derived."""

    def invocation(
        self,
        identity: CallIdentity,
        function: Callable[..., Any],
        bound: BoundArguments,
        instance: object,
        client: AnyClient,
    ) -> Invocation:
        """Return the call, which decodes its messages if the topic has a decoder."""


def call(
    app: Owner,
    handler: Handler,
    function: Callable[..., Any],
    instance: object,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    topic: TopicCalls | None = None,
) -> Any:
    """Run one call of a decorated function; an async handler returns an awaitable."""
    with ShortTracebacks(), CompoundCall():
        if topic is not None:
            topic.check_callable()
        steps = _steps_of_call(app, handler, function, instance, args, kwargs, topic)
    return run_for_caller(as_compound_call(steps), is_async=handler.is_async)


def _steps_of_call(
    app: Owner,
    handler: Handler,
    function: Callable[..., Any],
    instance: object,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    topic: TopicCalls | None,
) -> Steps[Any]:
    """Check and identify a call at once, and return the steps that make it."""
    store = app._registry.records
    handler.naming.check_ownership(app.name, app._name_scope)
    if instance is None and handler.self_rule and args and handler.self_rule.binds(args[0]):
        instance, args = args[0], args[1:]
        function = function.__get__(instance, type(instance))
    bound = handler.bind(instance, args, kwargs)
    # A plain function may run in a thread that passes on a real cancellation, as anyio's do.
    if handler.is_async and handler.on_failure is not None:
        function = partial(_call_async_handler, function)
    if (batch := handler.batch_in(bound.arguments)) is not None:
        batch_call = BatchInvocation(
            app.name, handler, function, bound, instance, batch=batch, client=store.client
        )
        return batch_call.run(store)
    deployment = deployment_of(store.client)
    if topic is not None and (substitute := deployment.substitute_key(bound.arguments)):
        identity = handler.identify(app.name, substitute, instance, {})
    else:
        if topic is not None:
            topic.check(bound.arguments)
        callers_error = sys.exception()
        try:
            key = handler.key_rule.key_of(bound.arguments, instance)
        except Exception as exc:
            verdict = decide(Failed(exc), callers_error=callers_error)
            if handler.on_failure is None or verdict is not Verdict.FAIL:
                raise
            failure = Failure(handler.name, None, bound.arguments, exc, attempts=0)
            return fail_without_key(app.name, failure, handler.on_failure, store.client)
        try:
            identity = handler.identify(app.name, key, instance, bound.arguments)
        except UnusableValueError as exc:
            if handler.on_failure is None:
                raise
            identity = handler.identify_incomparable(app.name, key, instance)
            function = partial(_refuse, exc)
    if topic is None:
        invocation = Invocation(identity, handler, function, bound, instance)
    else:
        invocation = topic.invocation(identity, function, bound, instance, store.client)
    return invocation.guard(run_once(invocation, store))


def _call_async_handler(function: Callable[..., Any], /, *args: object, **kwargs: object) -> Any:
    return run_async(call_handler(partial(function, *args, **kwargs)))


def _refuse(error: Exception, /, *_args: object, **_kwargs: object) -> NoReturn:
    """Stand in for a handler that cannot run with these arguments."""
    raise error
