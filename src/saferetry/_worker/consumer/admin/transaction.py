"""A command's own writes, in the kind of transaction that a handler gets.

If the command is killed, whoever needs that transaction's locks ends it. A transaction of the
driver would keep them until the server gives it up, which takes over a minute.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

from saferetry._base import backoff
from saferetry._base.steps import Sleep, Steps
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.types import AnyClient, AnySession
from saferetry._client.retry.client_state import state_of
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.attempt.attempt import Attempt
from saferetry._engine.attempt.model import Committed, Completion, Retry
from saferetry._engine.transaction.budget import RetryBudget

type Writes = Callable[[AnySession], Steps[None]]


@dataclass(frozen=True, slots=True)
class _CommandWork(Completion):
    """Work without a handler. Its writes take the place of an idempotency record."""

    label: CallLabel
    client: AnyClient
    writes: Writes

    def call(self) -> object:
        return _do_nothing() if is_async(self.client) else None

    def find(self, _session: AnySession | None = None, /) -> Steps[None]:
        yield from ()

    def find_linearizable(self) -> Steps[None]:
        yield from self.find()

    def save(self, _result: object, session: AnySession, /) -> Steps[None]:
        yield from self.writes(session)


async def _do_nothing() -> None:
    pass


def write_atomically(client: AnyClient, label: CallLabel, writes: Writes) -> Steps[None]:
    """Commit some writes together, with a majority, retrying as long as a handler would.

    Args:
        client: The app's client.
        label: Names the transaction in logs and in the profiler.
        writes: Makes the writes in a session. If it raises, nothing is committed.

    Raises:
        PyMongoError: The writes may or may not have been committed.
    """
    work = _CommandWork(label, client, writes)
    budget = RetryBudget(state_of(client).settings.handler_retry_ms / 1000)
    try:
        for failures in count(1):
            attempt = Attempt(work, client, work, budget, always_save=True)
            outcome = yield from attempt.run()
            if isinstance(outcome, Committed):
                return
            may_retry = isinstance(outcome, Retry) and budget.allows_rerun
            if attempt.may_have_committed or not may_retry:
                raise outcome.error
            yield Sleep(backoff.TRANSACTION.after(failures))
    finally:
        budget.contention.release(budget)
