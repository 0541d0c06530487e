"""The messages of one poll, in the shapes in which the Kafka libraries return them."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

from saferetry._frameworks import faststream
from saferetry._handlers.identity.batch_data import has_item_for_each, item_count
from saferetry._handlers.identity.messages import MessageIdentity, attribute_of, message_of
from saferetry._values.serialization import SCALAR_TYPES
from saferetry.errors import ConfigurationError


class PolledBatch:
    """The arguments of a call that gets a batch.

    A batch is a list or tuple of messages, a mapping of partitions to lists, or a framework's
    wrapper of a tuple.

    Args:
        arguments: the call's arguments, by parameter name.
        parameter: the one that holds the batch.
        body: the one that may hold a decoded value for each message.
        injected: those that a framework fills, and whether it makes each from the messages.
        origin: the handler's name for error messages.

    Attributes:
        parameter: as above.
        injected: as above.
        body: as above, or None if it holds something else.
        items: the library's objects, in order.
        messages: what each item represents. It is None for one of confluent-kafka's error events,
            whose offset may be that of a later message.
        shared_arguments: the other arguments, which apply to every message.

    Raises:
        ConfigurationError: an item is not a message.
    """

    def __init__(
        self,
        arguments: Mapping[str, Any],
        parameter: str,
        body: str | None,
        *,
        injected: Mapping[str, bool],
        origin: str,
    ) -> None:
        self._arguments = arguments
        self.injected = injected
        self._origin = origin
        self.parameter = parameter
        self.items = _items_of(arguments[parameter])
        self.messages = [_consumed_message(item, origin, parameter) for item in self.items]
        values = arguments.get(body or "")
        is_parallel = isinstance(values, list | tuple) and len(values) == len(self.items)
        self.body = body if is_parallel else None
        self.shared_arguments = {
            name: value
            for name, value in arguments.items()
            if name not in (parameter, self.body) and injected.get(name, True)
        }

    def of(self, arguments: Mapping[str, Any]) -> PolledBatch:
        """Return the batch in other arguments of the same shape."""
        return PolledBatch(
            arguments, self.parameter, self.body, injected=self.injected, origin=self._origin
        )

    def reread(self) -> PolledBatch:
        """Return the batch with its messages as they are now, even if their list was emptied."""
        batch = copy.copy(self)
        batch.messages = [_consumed_message(x, self._origin, self.parameter) for x in self.items]
        return batch

    @cached_property
    def index_of(self) -> dict[str, int]:
        """The index of the first message at each position."""
        numbered = reversed(list(enumerate(self.messages)))
        return {message.position: index for index, message in numbered if message is not None}

    def uncut_data(self, *, of_any_length: bool) -> Iterator[str]:
        """Yield the shared arguments that may hold data of the messages, which `select` would keep.

        Args:
            of_any_length: suspect every container, and not only one with an item for each message.
        """
        for name, value in self.shared_arguments.items():
            is_parallel = has_item_for_each(value, len(self.items))
            if name in self.injected or is_parallel or (of_any_length and item_count(value)):
                yield name

    def select(self, indexes: Sequence[int]) -> dict[str, Any]:
        """Return the arguments with only these messages, in containers of the same shape."""
        arguments = dict(self._arguments)
        if len(indexes) == len(self.items):
            return arguments
        arguments[self.parameter] = _select(arguments[self.parameter], indexes)
        if self.body is not None:
            arguments[self.body] = _select_items(arguments[self.body], indexes)
        return arguments

    def own_arguments(self, index: int) -> dict[str, Any]:
        """Return the arguments that differ from one message to the next."""
        arguments = {self.parameter: self.items[index]}
        if self.body is not None:
            arguments[self.body] = self._arguments[self.body][index]
        return arguments


def count_messages(value: object) -> int:
    """Return how many Kafka messages a value is or holds."""
    if type(value) in SCALAR_TYPES:
        return 0
    if message_of(value):
        return 1
    first = _unwrap(value)
    if isinstance(first, Mapping):
        first = next((each for each in first.values() if type(each) is not list or each), None)
    if isinstance(first, list | tuple) and first and message_of(first[0]):
        return len(_items_of(value))
    return 0


def positions_in(value: object) -> list[str]:
    """Return the positions of the Kafka messages that a value is or holds."""
    if not count_messages(value):
        return []
    items = [value] if message_of(value) else _items_of(value)
    return [message.position for item in items if (message := message_of(item))]


def is_wrapped_batch(value: object) -> bool:
    """Return whether a value is a framework's message for a whole batch."""
    return type(attribute_of(value, "raw_message")) in (list, tuple)


def _unwrap(value: Any) -> Any:
    return value.raw_message if is_wrapped_batch(value) else value


def _items_of(batch: object) -> list[Any]:
    container = _unwrap(batch)
    if not isinstance(container, Mapping):
        return list(container)
    return [
        item
        for items in container.values()
        for item in (items if isinstance(items, list | tuple) else [None])
    ]


def _consumed_message(item: object, origin: str, parameter: str) -> MessageIdentity | None:
    message = message_of(item)
    if message is None:
        raise ConfigurationError(
            f"{origin}: {parameter} holds Kafka messages and also a {type(item).__name__}, which "
            "has no idempotency key: pass only the messages. The handler did not run"
        )
    error = attribute_of(item, "error")
    return None if callable(error) and error() is not None else message


def _select(batch: Any, indexes: Sequence[int]) -> Any:
    if isinstance(batch, Mapping):
        return _select_by_partition(batch, indexes)
    if isinstance(batch, list | tuple):
        return _select_items(batch, indexes)
    return _select_wrapped(batch, indexes)


def _select_items(items: Sequence[Any], indexes: Sequence[int]) -> Sequence[Any]:
    selected = [items[index] for index in indexes]
    return tuple(selected) if isinstance(items, tuple) else selected


def _select_by_partition(
    batch: Mapping[object, Sequence[object]], indexes: Sequence[int]
) -> dict[object, list[object]]:
    pairs = [(partition, item) for partition, items in batch.items() for item in items]
    selected: dict[object, list[object]] = {}
    for partition, item in _select_items(pairs, indexes):
        selected.setdefault(partition, []).append(item)
    return selected


def _select_wrapped(wrapper: Any, indexes: Sequence[int]) -> Any:
    """Return a copy of such a message. The original must stay whole to be acknowledged."""
    selected = copy.copy(wrapper)
    for name in faststream.BATCH_ATTRIBUTES:
        items = getattr(wrapper, name, None)
        if isinstance(items, list | tuple) and len(items) == len(wrapper.raw_message):
            setattr(selected, name, _select_items(items, indexes))
    faststream.forget_decoded_body(selected)
    return selected
