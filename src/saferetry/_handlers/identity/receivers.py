"""Notices when a call is skipped because another object or closure has used its key.

A call's *receiver* is the method's object, or else the function. A record does not name it, because
a repeat usually reaches another object, in another process. Two receivers may well be meant to
share their keys, as the workers of a pool are. So the call is refused only if they are plainly set
up for different work. Any other suspicion causes a warning.
"""

import gc
import inspect
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass
from types import FunctionType
from typing import Protocol

from saferetry._base.objects import dict_of, slots_of
from saferetry._base.warn_once import warn_once
from saferetry._client.driver.cluster_identity import is_known_as_same_cluster
from saferetry._client.driver.topology import namespaces_among
from saferetry._client.driver.types import AnyClient
from saferetry._handlers.identity.definitions import captured_by
from saferetry.errors import KeyReusedError

# For each handler. A consumer that lags meets the last run when it has caught up, and one that has
# lost a race for a message meets the run before its own.
_REMEMBERED_RUNS = 2


class _Receiver:
    """What is known of a receiver, without keeping it alive."""

    def __init__(self, receiver: object) -> None:
        self.namespaces = namespaces_held_by(receiver)
        self.get: Callable[[], object]
        try:
            self.get = weakref.ref(receiver)
        except TypeError:  # it has slots
            self.get = lambda: None

    def does_other_work_than(self, other: object) -> bool:
        """Return whether it is still in use, and has another class or another collection.

        Collections are compared attribute by attribute, because each object may open others
        lazily. One that it has acquired since its first run may depend on the latest call.
        """
        receiver = self.get()
        if receiver is None or receiver is other:
            return False
        if type(receiver).__qualname__ != type(other).__qualname__:
            return True
        others = _collections_held_by(other)
        return any(
            name in self.namespaces and others.get(attribute, name) != name
            for attribute, name in _collections_held_by(receiver).items()
        )


class Records(Protocol):
    """Where a call's record belongs. Each tenant may have a database or a cluster of its own."""

    client: AnyClient
    database: str


@dataclass(slots=True, eq=False)
class _Run:
    """One run of a handler, and the place of its record."""

    receiver: _Receiver
    key: str
    database: str
    client: weakref.ref[AnyClient]

    def was_on_cluster_of(self, other: AnyClient) -> bool:
        client = self.client()
        return client is not None and is_known_as_same_cluster(client, other)


_Handler = tuple[str, str]  # the names of the app and of the handler

_latest_runs: defaultdict[_Handler, deque[_Run]] = defaultdict(
    lambda: deque(maxlen=_REMEMBERED_RUNS)
)


def note_run(handler: _Handler, receiver: object, key: str, records: Records) -> None:
    """Remember for which receiver the handler runs under this key."""
    runs = _latest_runs[handler]
    for known in (run.receiver for run in runs.copy()):
        if known.get() is receiver:
            break
    else:
        known = _Receiver(receiver)
    runs.append(_Run(known, key, records.database, weakref.ref(records.client)))


def forget_run(handler: _Handler, receiver: object, key: str) -> None:
    """Forget a run that has not committed, so that a record is taken for another receiver's."""
    runs = _latest_runs[handler]
    for run in reversed(runs.copy()):
        if run.receiver.get() is receiver and run.key == key:
            with suppress(ValueError, IndexError):  # another thread has displaced it
                runs.remove(run)
            return


def note_skip(
    handler: _Handler, receiver: object, keys: Container[str], records: Records, *, is_message: bool
) -> None:
    """Warn if one of these completed keys has just run for a receiver that seems to do other work.

    That is one with other collections, or one that has had the same message and is still in use.
    An object that is made anew for each delivery is neither, once it has been collected.

    Raises:
        KeyReusedError: that receiver is still in use, and plainly does other work.
    """
    latest, database = _latest_runs[handler].copy(), records.database
    runs = [run for run in latest if run.key in keys and run.database == database]
    rivals = [run.receiver for run in runs if run.was_on_cluster_of(records.client)]
    if rivals and _have_done_other_work(rivals, receiver):
        raise KeyReusedError(
            f"{handler[1]}: an object of another class, or with another collection, has used this "
            "idempotency key, so this call has had no effect. If their work differs, each needs "
            'keys of its own: follow "Handlers in classes" in the manual, because a new name or '
            "key forgets completed work. If it is the same work, repeat the call with that object. "
            "To share keys on purpose, let both call one plain function that has "
            f"name={handler[1]!r} and the same key, and list the old parameters in same=(...)"
        )
    for known in (run.receiver for run in runs):
        if known.get() is receiver:
            continue
        is_second_consumer = is_message and known.get() is not None
        if is_second_consumer or are_distinct(known.namespaces, namespaces_held_by(receiver)):
            warn_of_shared_key(handler, "another object or closure")


def _have_done_other_work(runners: list[_Receiver], receiver: object) -> bool:
    """Return whether that is true of all, because it is unknown whose run has committed."""
    if not all(known.does_other_work_than(receiver) for known in runners):
        return False
    gc.collect()  # the object of an earlier request may be alive only through a reference cycle
    return all(known.get() is not None for known in runners)


def warn_of_shared_key(handler: _Handler, other: str) -> None:
    """Warn, once for each handler, that a call was skipped because of this other receiver."""
    warn_once(
        handler,
        "%s: a call was skipped because %s has used its key. That is right if both do the "
        'same work. If not, each needs keys of its own: follow "Handlers in classes" in the '
        "manual, because a new name or key forgets completed work",
        handler[1],
        other,
    )


def are_distinct(names: set[str], others: set[str]) -> bool:
    """Compare two objects' databases or collections. A subset matches, as some may open lazily."""
    return not (names <= others or others <= names)


def namespaces_held_by(receiver: object) -> set[str]:
    """Return the databases and collections of an object, or of the objects in a closure."""
    members: list[object] = []
    for owner in _owners_in(receiver).values():
        members += [*dict_of(owner).copy().values(), *slots_of(owner).values()]
    return namespaces_among(members)


def _collections_held_by(receiver: object) -> dict[object, str]:
    """Return the full name of each collection, by the variable and the attribute that hold it."""
    return {
        (variable, attribute): name
        for variable, owner in _owners_in(receiver).items()
        for attribute, member in (*dict_of(owner).copy().items(), *slots_of(owner).items())
        for name in namespaces_among([member])
        if "." in name
    }


def _owners_in(receiver: object) -> dict[object, object]:
    """Return the objects whose attributes count as the receiver's, by their variables."""
    if type(receiver) is FunctionType and inspect.isfunction(bare := inspect.unwrap(receiver)):
        return captured_by(bare)
    return {"self": receiver}
