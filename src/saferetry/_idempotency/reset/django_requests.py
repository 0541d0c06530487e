"""Resets the user, the session and the messages of a Django request for a rerun.

A request cannot be copied, and Django's middleware reads these parts after the view. They are
therefore reset in place. The rest of the request stays, because its body can be parsed only once.
"""

from __future__ import annotations

from saferetry._base.objects import CONTAINERS, dict_of
from saferetry._idempotency.reset.object_states import ObjectState, add_states
from saferetry._values.models import is_instance

_ATTRIBUTES = ("user", "_cached_user", "_acached_user", "session", "_messages")
# Classes by module and name, because Django is not a dependency.
_PART_CLASSES = (
    ("django.utils.functional", "SimpleLazyObject"),
    ("django.db.models.base", "Model", "ModelState"),
    ("django.contrib.sessions.backends.base", "SessionBase"),
    ("django.contrib.messages.storage.base", "BaseStorage"),
)


def is_django_request(value: object) -> bool:
    return is_instance(value, "django.http.request", "HttpRequest")


class RequestSnapshot:
    """A request before the first attempt. What was not loaded then, a rerun loads again."""

    def __init__(self, request: object) -> None:
        attributes = dict_of(request)
        self._attributes = attributes
        self._saved = {name: attributes[name] for name in _ATTRIBUTES if name in attributes}
        self._states: dict[int, ObjectState] = {}
        add_states(self._states, self._saved.values(), _is_part)
        self._original_key = self._session_key()

    def restore(self) -> None:
        """Reset the request, unless that could lose the session's data."""
        if self._session_key() not in (None, self._original_key):
            # `login` has moved the data to a new key. If sessions are stored outside MongoDB, the
            # rollback has not moved it back, and the old key would load an empty session.
            return
        for name in _ATTRIBUTES:
            self._attributes.pop(name, None)
        self._attributes.update(self._saved)
        for state in self._states.values():
            state.restore()

    def _session_key(self) -> object:
        return getattr(self._saved.get("session"), "session_key", None)


def _is_part(value: object) -> bool:
    return type(value) in CONTAINERS or any(is_instance(value, *each) for each in _PART_CLASSES)
