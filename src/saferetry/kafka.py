"""Public names for consumer loops of your own. Importing them needs no Kafka library."""

from typing import TYPE_CHECKING

from saferetry import _deprecated
from saferetry._poll_budget import Budget, PollBudget

__all__ = ["Budget", "PollBudget"]


if not TYPE_CHECKING:  # type checkers would accept any misspelt name

    def __getattr__(name: str) -> object:
        return _deprecated.attribute(__name__, name)
