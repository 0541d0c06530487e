"""Faust's messages."""

from saferetry._base.objects import is_instance


def is_message(value: object) -> bool:
    """Return whether a value is a message, which counts the acknowledgements of other agents."""
    return is_instance(value, "faust.types.tuples", "Message")
