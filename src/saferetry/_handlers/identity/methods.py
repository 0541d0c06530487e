"""Finds a method's object when another decorator stands above saferetry's.

Python then binds that decorator's wrapper, which passes `self` on as an ordinary argument. If the
fingerprint can take that argument, or leaves it out, it stays one: the stored records of such calls
lack the object's class, and the handler may rely on the reset of its arguments.
"""

import logging
from collections.abc import Mapping
from enum import Enum
from weakref import WeakKeyDictionary

from saferetry._base.objects import CONTAINERS
from saferetry._handlers.identity.fingerprint import is_comparable
from saferetry._handlers.identity.messages import holds_messages
from saferetry._handlers.identity.names import HandlerName
from saferetry._values.models import is_model

REORDER_DECORATORS = (
    "put @app.once first. Leave no decorator below it that retries or catches errors, because a "
    "failed try's writes would commit: retry with retry_on=(...), and catch errors around the call"
)

_log = logging.getLogger("saferetry")


class SelfRule:
    """Decides what an argument named `self` is to one handler.

    Args:
        naming: the handler's name.
        compares_all: whether the handler has no `same=`.
    """

    def __init__(self, naming: HandlerName, *, compares_all: bool) -> None:
        self._naming = naming
        self._compares_all = compares_all
        # By class, because a record's name must not change with the object's state.
        self._decisions: WeakKeyDictionary[type, bool] = WeakKeyDictionary()
        self._has_warned = False

    def binds(self, argument: object) -> bool:
        """Return whether to call the handler as a method of this object."""
        kind = type(argument)
        if kind not in self._decisions:
            self._decisions[kind] = self._compares_all and not _is_data(argument)
            if not self._decisions[kind]:
                self._warn_if_subclass(argument)
        return self._decisions[kind]

    def _warn_if_subclass(self, argument: object) -> None:
        name_if_bound, _ = self._naming.resolve(argument)
        if name_if_bound != self._naming.name and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "%s has a decorator above @app.once, so all subclasses share its keys, and one's "
                "call counts as a repeat of another's. If their work differs, %s. Do so when no "
                "repeats are due, because the subclasses then forget completed work",
                self._naming.origin,
                REORDER_DECORATORS,
            )


def _is_data(value: object) -> bool:
    """Return whether an object of this class can have a fingerprint, given suitable content."""
    has_content = is_model(value) or isinstance(value, (*CONTAINERS, frozenset, Mapping, Enum))
    return has_content or holds_messages(value) or is_comparable(value)
