"""Resets the user, the session and the messages of a web request for a rerun.

A request cannot be copied, and middleware reads these parts after the view. They are
therefore reset in place. The rest of the request stays, because its body can be parsed only once.
"""

from collections.abc import Iterable, Mapping

from saferetry._base.objects import CONTAINERS, dict_of, is_cached_property
from saferetry._engine.objects.object_states import ObjectState, add_states
from saferetry._frameworks import django
from saferetry._handlers.reset.envelopes import looks_like_service
from saferetry._values.models import is_model


class RequestSnapshot:
    """A request before the first attempt. What was not loaded then, a rerun loads again."""

    def __init__(self, request: object) -> None:
        attributes = dict_of(request)
        self._request = request
        self._attributes = attributes
        self._original_attributes = attributes.copy()
        self._saved = {
            name: attributes[name] for name in django.REQUEST_ATTRIBUTES if name in attributes
        }
        self._states: dict[int, ObjectState] = {}
        add_states(self._states, self._saved.values(), _is_part)
        self._states |= _states_of_fields(self._states.values())
        self._lazy_objects = [
            (member, ObjectState.of(member))
            for member in self._original_attributes.values()
            if django.is_lazy(member)
        ]
        self._form_instances: dict[int, object] = {}
        self._original_key = django.session_key_in(self._saved)

    def add_form(self, form: object, *, is_copied: bool) -> None:
        """Let a form fill its instance again, if that is a part of the request, such as its user.

        Only a form's first validation does so. A form that the rerun gets itself is therefore
        reset, and a copy must have the request's own instance.
        """
        instance = django.instance_of(form)
        if id(instance) not in self._states:
            return
        if is_copied:
            self._form_instances[id(instance)] = instance
        else:
            self._states[id(form)] = ObjectState.of(form)

    def restore(self) -> Mapping[int, object]:
        """Reset the request, unless that could lose the session's data.

        Returns:
            The reset objects, by `id`, that the rerun's copies of forms must share.
        """
        if django.session_key_in(self._saved) not in (None, self._original_key):
            # `login` has moved the data to a new key. If sessions are stored outside MongoDB, the
            # rollback has not moved it back, and the old key would load an empty session.
            return {}
        self._unload_holders_of_session_data()
        for name in django.REQUEST_ATTRIBUTES:
            self._attributes.pop(name, None)
        self._attributes.update(self._saved)
        for state in self._states.values():
            state.restore()
        return self._form_instances

    def _unload_holders_of_session_data(self) -> None:
        """Forget a lazy or cached `request.cart` whose data the reset takes out of the session."""
        loaded: dict[int, ObjectState] = {}
        data = django.session_data_in(self._saved)
        add_states(loaded, [data], lambda part: type(part) in (dict, list))
        dropped = loaded.keys() - self._states.keys()

        def holds_dropped(value: object) -> bool:
            return not dropped.isdisjoint(map(id, [value, *ObjectState.of(value).members()]))

        for lazy, state in self._lazy_objects:
            if holds_dropped(django.loaded_by(lazy)):
                state.restore()
        for name, value in self._attributes.copy().items():
            # Only a cache is sure to be filled again.
            is_cache = name.startswith("_") or is_cached_property(self._request, name)
            if is_cache and holds_dropped(value):
                if name in self._original_attributes:
                    self._attributes[name] = self._original_attributes[name]
                else:
                    del self._attributes[name]


def _is_part(value: object) -> bool:
    return type(value) in CONTAINERS or django.is_request_part(value)


def _states_of_fields(states: Iterable[ObjectState]) -> dict[int, ObjectState]:
    """Save the models and dataclasses that custom fields hold. Other attributes may be shared."""
    found: dict[int, ObjectState] = {}
    values = (value for state in states for value in django.field_values(state.owner))
    add_states(found, values, _is_data)
    return found


def _is_data(value: object) -> bool:
    return type(value) in CONTAINERS or (is_model(value) and not looks_like_service(value))
