"""What an attempt does for the objects that its handler uses without getting them as arguments."""

from saferetry._engine.objects import odm_saves
from saferetry._engine.objects.odm import capture, restorable_in
from saferetry._engine.transaction.base import Transaction
from saferetry.errors import SafeRetryError


def watch_objects(transaction: Transaction) -> None:
    """Begin to follow the objects that remember what a transaction has saved."""
    odm_saves.begin_attempt(transaction, capture)


def settle_objects(transaction: Transaction) -> SafeRetryError | None:
    """Reset or mark those whose saves were undone. Return the error if that rules out a rerun."""
    return odm_saves.end_attempt(transaction, restorable_in)
