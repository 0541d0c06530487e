"""Refuses the uses of a topic's `key=` and `same=` that could never work for any message."""

import inspect
from collections.abc import Callable
from typing import Any

from saferetry._base.signatures import accepts
from saferetry._base.validation import require
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.identity.argument_paths import is_path
from saferetry._handlers.identity.header_key import HeaderKey, header
from saferetry._handlers.identity.keys import Key
from saferetry._worker.consumer.decoding import Passing

Same = list[str] | tuple[str, ...] | Callable[[Any], object]


def check_options(
    topic: str, key: Key, *, same: object, name: object, keep_days: object, transaction: bool
) -> None:
    """Check what does not depend on the handler.

    Raises:
        ConfigurationError: the options do not fit together.
    """
    if key is None:
        for option, given in {"same": same, "name": name, "keep_days": keep_days}.items():
            require(
                given is None,
                f"{topic}: {option} applies to idempotency keys, and this topic has none: add "
                f"key=... to skip a producer's duplicates, or remove {option}",
            )
        return
    require(
        transaction,
        f"{topic}: key is recorded in the handler's transaction: remove transaction=False",
    )
    require(key is not header, f'{topic}: name the header, as in key=saferetry.header("...")')
    require(
        name is None or (isinstance(name, str) and name),
        f"{topic}: name must be a string that is not empty, not {name!r}",
    )
    require(
        same is not None,
        f"{topic}: key needs same=, which lists what a duplicate must repeat, as in "
        'same=("order.account", "order.cents"). A message that reuses a key for other work then '
        "fails, instead of being skipped. Leave out what changes with each sending, such as its "
        "time",
    )
    require(
        callable(same) or (isinstance(same, list | tuple) and all(map(is_path, same))),
        f'{topic}: same is a tuple of paths, as in same=("order.cents",), or a function of one '
        f"message, not {same!r}",
    )
    for option, given in {"key": key, "same": same}.items():
        require(
            not callable(given) or (accepts(given, 1) and not inspect.iscoroutinefunction(given)),
            f"{topic}: the function in {option} must be a plain function of one argument. It gets "
            "what the handler gets, or one element of a list",
        )


def check_fit(handler: Handler, passing: Passing, key: Key, same: Same) -> None:
    """Check that the options can reach what they select of the handler's argument.

    Raises:
        ConfigurationError: they cannot.
    """
    if passing is Passing.MESSAGE:
        for option, given in {"key": key, "same": same}.items():
            require(
                callable(given) or not given,
                f"{handler.origin} takes messages, and a path in {option} cannot lead into one. "
                "Annotate the parameter with the payload's type, or pass a function of one "
                f"message, as in {option}=lambda message: message.value()...",
            )
    require(
        passing is not Passing.OPTIONAL_VALUE or isinstance(key, HeaderKey),
        f"{handler.origin} accepts tombstones, which have no payload to hold a key. Use "
        "key=saferetry.header(...), or take Message[...] and give key a function that returns the "
        "message itself for a tombstone",
    )
