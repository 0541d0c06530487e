"""The loop around a record's executions.

Whatever goes wrong, the entry is asked again, and what has none runs again: nothing else decides.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any

from pymongo.errors import ConnectionFailure, OperationFailure, PyMongoError

from saferetry import _driver, _joining, events
from saferetry._steps import Pause, Steps, jittered
from saferetry.errors import RefusedInRecordError, SafeRetryError
from saferetry.records.entries import AlreadyDoneError, as_stored
from saferetry.records.inside import inside
from saferetry.records.patience import Patience
from saferetry.records.statements import running
from saferetry.records.transaction import LeftError, Transaction
from saferetry.records.troubles import (
    CONFLICT,
    ENDS,
    OF_TRANSACTIONS,
    UNKNOWN,
    End,
    Trouble,
    code_of,
    is_passing,
)

_FIRST_WAIT, _LONGEST_WAIT = 0.001, 0.5  # seconds, before jitter
_LAST_LOOK = 20.0  # seconds for the answer without which nobody knows whether the record is done
_MOST_CHANGES = 50  # executions that an error which the handler expects may cost, as what it had read before is different


@dataclass(frozen=True, slots=True)
class Failure:
    """What a failure handler gets.

    Attributes:
        handler: the handler's name.
        key: the record's, or None where it could not be made.
        arguments: what the handler was called with, by parameter.
        exception: why it failed.
        attempts: how often it ran.
    """

    handler: str
    key: str | None
    arguments: Mapping[str, Any]
    exception: Exception
    attempts: int


def run(work: Any, client: Any, entries: Any) -> Steps[Any]:
    """Do a record's work once, and return its result, now or from its entry."""
    session = client._get_bound_session()
    if session is None:
        return (
            yield from Executions(
                work, client, entries, Patience(client._saferetry.record_ms / 1000)
            ).run()
        )
    if _joining.record_of(session) is None:
        raise RefusedInRecordError(
            "a record was called inside a session that you have bound: call it outside"
        )
    return (yield from inside(work, session, entries))


class Executions:
    """All executions of one record in this call.

    Args:
        work: what is done. Its `record` names it, and `call()` does it with fresh arguments. `App` and Kafka each have one.
        client: the app's.
        entries: where records are remembered: `Entries`, or the progress of a Kafka partition.
        patience: how long it is tried.
    """

    def __init__(self, work: Any, client: Any, entries: Any, patience: Patience) -> None:
        self._work, self._client, self._entries, self._patience = work, client, entries, patience
        self._call, self._is_failure = work.call, False
        self._began = time.monotonic()
        self._count, self._lost = 0, 0.0  # executions; seconds of the last one

    def run(self) -> Steps[Any]:
        """Run the handler until its effects are committed, and return its result."""
        try:
            return (yield from self._run())
        except BaseException as exc:
            self._work.restore()
            if isinstance(exc, Exception):
                self._tell("failed", exc)
            raise

    def _run(self) -> Steps[Any]:
        record, pause = self._work.record, 0.0
        while True:
            try:
                with events.quietly():  # only the record speaks
                    yield from self._entries.prepare()
                    entry = yield from self._entries.find(record)
            except PyMongoError as exc:
                if not is_passing(exc):
                    raise
                if not self._may_go_on(exc, is_last=True):
                    self._say_what_is_known(exc)
                    raise
                yield Pause(self._pause())
                continue
            if entry is not None:
                self._tell("skipped" if self._count == 0 else "done")
                return entry["result"]
            if pause:
                yield Pause(pause)
                pause = 0.0
                continue  # somebody may have done it meanwhile
            end, value = yield from self.execute()
            if end is End.COMMIT:
                self._tell("done")
                return value
            if end is End.AGAIN and self._may_go_on(value, is_last=self._count > 1):
                pause = self._pause()
                continue
            try:
                # It may have been committed after all, or have failed at what a rival had done for this very record.
                with _driver.own_time(_LAST_LOOK, least=1.0), events.quietly():
                    entry = yield from self._entries.find(record, local=True)
                if entry is not None:
                    return entry["result"]
            except PyMongoError as exc:
                if end is not End.AGAIN:  # no final answer without the entry's
                    self._say_what_is_known(exc)
                    raise exc from value
            if end is End.AGAIN:
                self._say_what_is_known(value)
                raise value  # the driver's own error: what passes never reaches a failure handler
            yield from self._after_failure(end, value)

    def _say_what_is_known(self, exc: BaseException) -> None:
        """Add to an error what became of the record; what a single call has said of its own is not the whole."""
        seconds = time.monotonic() - self._began
        text = f"tried {self._count} times in {seconds:.0f} s; its writes are there all or not at all. You can call it again."
        if is_passing(exc):
            exc.__notes__ = []
        exc.add_note(f"saferetry: {text}")

    def execute(self) -> Steps[tuple[End, Any]]:
        """Run the handler once, in a transaction, and commit it if it may be; return the result or the error."""
        self._count += 1
        record, began = self._work.record, time.monotonic()
        begin = getattr(
            type(self._client), "record_transaction", Transaction
        )  # a client in memory has its own
        transaction, play_apart = (
            begin(self._client, record.digest, self._patience),
            _driver.half_of(self._client).play_apart,
        )
        transaction.after_waiting = partial(self._leave_if_done, transaction)
        try:
            ended = yield from self._handle(transaction)
        except LeftError:  # by a statement of ours, after the handler
            ended = ENDS[transaction.trouble][1], transaction.error
        except GeneratorExit:
            raise  # a signal has struck between two steps: whoever waits for the transaction ends it
        except BaseException:
            yield partial(play_apart, transaction.give_up())
            raise
        self._lost = time.monotonic() - began
        if transaction.session:
            yield partial(play_apart, transaction.give_up(is_done=ended[0] is End.COMMIT))
        return ended

    def _leave_if_done(self, transaction: Transaction) -> Steps[None]:
        """Leave the handler where it has waited for another call of this record, which has done it all."""
        try:
            is_done = (yield from self._entries.find(self._work.record)) is not None
        except AlreadyDoneError:
            is_done = True
        except (PyMongoError, SafeRetryError):
            is_done = False  # it is asked again at the end; the statement itself has worked
        if is_done:
            transaction.lose(Trouble.NOT_NOW, None)
            transaction.leave()

    def _handle(self, transaction: Transaction) -> Steps[tuple[End, Any]]:
        yield from transaction.start()
        raised: BaseException | None = None
        result = None
        outer = (
            _joining.around.get()
        )  # it may have ended, and this be a task that it has left behind
        records = {self._work.record.digest, *(running.get() if outer and outer.session else ())}
        if _driver.is_async(self._client):
            call = partial(_call_coroutine, transaction, records, self._call)
        else:
            call = partial(_call, transaction, records, self._call)
        try:
            result = yield call
        except LeftError:
            pass
        except BaseExceptionGroup as exc:
            raised = None if exc.split(LeftError)[0] else exc
        except Exception as exc:  # noqa: BLE001 - the table decides
            raised = exc
        yield from transaction.wait_for_others()
        end = ENDS[transaction.trouble][raised is None]
        if end is End.COMMIT:
            return (yield from self._commit(transaction, result))
        if end is not End.RAISED:
            return end, transaction.error
        is_passing_by = (
            isinstance(raised, ConnectionFailure) and transaction.trouble is Trouble.NONE
        )
        return End.AGAIN if is_passing_by else end, raised

    def _commit(self, transaction: Transaction, result: Any) -> Steps[tuple[End, Any]]:
        record = self._work.record
        result = as_stored(result, record.handler, self._client)
        try:
            # Who has only read may have seen what a rival had done for this very record.
            wrote = transaction.wrote(record.digest)
            only_read = transaction.was_asked and not wrote
            if only_read and (yield from self._entries.find(record, transaction.session)):
                return End.AGAIN, None
            if not wrote and result is None and not self._is_failure:
                return End.COMMIT, None
            yield from self._entries.enter(record, result, transaction.session)
        except AlreadyDoneError as exc:
            return End.AGAIN, exc
        except PyMongoError as exc:
            if is_passing(exc):
                return End.AGAIN, exc
            raise  # no right, too large: nobody's failure but ours, and for good
        yield from transaction.wait_for_others()
        if transaction.trouble is not Trouble.NONE:
            return ENDS[transaction.trouble][1], transaction.error
        try:
            yield from transaction.commit()
        except PyMongoError as exc:
            is_refused = (
                type(exc) is OperationFailure
                and transaction.is_refusal(exc)
                and not exc.has_error_label(UNKNOWN)
            )
            return End.RAISED if is_refused else End.AGAIN, exc  # else only the entry knows
        return End.COMMIT, result

    def _may_go_on(self, error: BaseException | None, *, is_last: bool) -> bool:
        """Tell whether there is time for another execution, or this one may not be the last."""
        if code_of(error) == CONFLICT:
            self._patience.renew()  # whoever has the document gets on
        if is_hopeless(error, self._count):
            return False
        if error is not None and not self._patience.left and (is_last or self._patience.is_over):
            return False
        self._tell("again", error)
        return True

    def _pause(self) -> float:
        lost = min(self._lost, self._patience.left)
        return jittered(max(1, self._count), _FIRST_WAIT + lost, max(_LONGEST_WAIT, lost))

    def _after_failure(self, end: End, exc: Any) -> Steps[None]:
        """Get ready for another execution, by the failure handler if there is one, or raise the exception."""
        if advice := OF_TRANSACTIONS.get(code_of(exc)):
            exc.add_note(f"saferetry: {advice}")
        elif end is End.FAILED:
            exc.add_note(
                "saferetry: the handler went on after this error, but a transaction cannot: nothing was committed."
            )
        has_time = time.monotonic() - self._began < self._patience.seconds
        if not self._is_failure and isinstance(exc, self._work.retry_on) and has_time:
            self._may_go_on(exc, is_last=False)
            yield Pause(self._pause())
            return
        handle = None
        if not self._is_failure and isinstance(exc, Exception):
            handle = self._work.failure_handler(exc, self._count)
        if handle is None:
            raise exc
        self._tell("failed", exc)
        self._call, self._is_failure = handle, True

    def _tell(self, kind: events.Kind, exc: BaseException | None = None) -> None:
        record, seconds = self._work.record, time.monotonic() - self._began
        events.tell(kind, app=record.app, handler=record.handler, seconds=seconds, exc=exc)


def is_hopeless(error: BaseException | None, count: int) -> bool:
    """Tell whether a handler reads something that is never the same, such as `$sample`, before an error that it expects."""
    if (
        not isinstance(error, PyMongoError)
        or is_passing(error, has_worked=True)
        or count < _MOST_CHANGES
    ):
        return False
    error.add_note(
        "saferetry: this error ended the transaction. When that was made again, what the handler had read before was different "
        "each time: a random value, the server's time, or what others change all the time. Read it after this error."
    )
    return True


def _call(transaction: Transaction, records: set[object], call: Callable[[], Any]) -> Any:
    context, ours = (
        copy_context(),
        (running, _joining.around),
    )  # of its own, so that no signal leaves this thread in the record
    for variable, value in zip(ours, (frozenset(records), transaction), strict=True):
        context.run(variable.set, value)
    try:
        return context.run(call)
    finally:
        for variable, value in context.items():  # what the handler has set stays
            if variable not in ours and variable.get(None) is not value:
                variable.set(value)


async def _call_coroutine(
    transaction: Transaction, records: set[object], call: Callable[[], Any]
) -> Any:
    tokens = running.set(frozenset(records)), _joining.around.set(transaction)
    try:
        return await call()
    finally:
        running.reset(tokens[0])
        _joining.around.reset(tokens[1])
