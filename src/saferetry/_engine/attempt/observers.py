"""The seam through which `deliver_twice` and `--saferetry-rerun` watch handlers.

Reruns are too rare to show a mistake in a user's tests, so the option forces one just before the
commit. It only observes the attempt, so the rollback and the reset are the real ones.
"""

# ruff: noqa: ARG002 - the arguments are for subclasses

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient, AnySession
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.attempt.model import Outcome, UnitOfWork
from saferetry._engine.transaction.base import Transaction


class CallObserver:
    """Watches the calls of every app in the process. Its methods run in the calls' threads."""

    def before_prepare(self, client: AnyClient) -> Steps[None]:
        """Run before a call's first access to the store, outside its transaction."""
        yield from ()

    def around_attempt(
        self, work: UnitOfWork, transaction: Transaction, steps: Steps[Outcome]
    ) -> Steps[Outcome]:
        """Return the steps to run in place of an attempt's own."""
        return steps

    def on_write(self, client: AnyClient, namespaces: set[str], /) -> None:
        """Run before a write of any client, in a handler or not."""

    def on_read(self, client: AnyClient, namespace: str, query: object, /) -> None:
        """Run before a read of any client. `query` is the filter of a `find`, or else None."""

    def on_undone_writes(
        self, work: UnitOfWork, transaction: Transaction, scope: object, error: BaseException
    ) -> None:
        """Run when a call, perhaps a nested one, has raised after a write in this scope."""

    def wants_rerun(self, transaction: Transaction) -> bool:
        """Return whether to roll back a handler that has just returned, and run it again."""
        return False

    def before_save(self, label: CallLabel, session: AnySession) -> None:
        """Run before a record is inserted. An exception prevents the commit."""


observers: list[CallObserver] = []  # empty in production
