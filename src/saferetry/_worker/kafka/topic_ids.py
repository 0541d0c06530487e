"""Keeps confluent-kafka from leaking an object for each topic that it describes.

It never releases the `Uuid` of a description (2.13 to 2.17), and only a description has a topic's
ID. It builds each one by calling `confluent_kafka.Uuid`, so a stand-in of that name can return the
same immutable object again. Then only a reference count grows, and nothing depends on the leak.
"""

from functools import lru_cache

import confluent_kafka
from confluent_kafka.cimpl import Uuid

_shared_id = lru_cache(maxsize=65_536)(Uuid)


class _StandInType(type):
    """Lets the stand-in pass for the original class. A subclass of it is an ordinary one."""

    def __call__(cls, *args: int, **kwargs: int) -> object:
        if cls is _StandIn:
            return _shared_id(*args, **kwargs)
        return super().__call__(*args, **kwargs)

    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, Uuid) if cls is _StandIn else super().__instancecheck__(value)

    def __subclasscheck__(cls, other: type) -> bool:
        return issubclass(other, Uuid) if cls is _StandIn else super().__subclasscheck__(other)


_StandIn = _StandInType("Uuid", (Uuid,), {"__doc__": Uuid.__doc__})


def share_topic_ids() -> None:
    """Let all descriptions of a topic share one ID object, in the whole process."""
    vars(confluent_kafka)["Uuid"] = _StandIn
