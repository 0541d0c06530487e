"""The transaction of one execution of a handler, made again by its statements when the server has lost it.

The server ends a transaction at each error, also one that the handler expects, as a duplicate. The next statement then begins
another one and makes again what came before. So a handler goes on as without a transaction; it runs again only where an answer
has changed. Statements of several threads or tasks go out one after another.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from pymongo.errors import BulkWriteError, NetworkTimeout, OperationFailure, PyMongoError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference
from pymongo.write_concern import WriteConcern

from saferetry import _driver, _joining, _left
from saferetry._steps import Pause, Steps, jittered
from saferetry.client import SHARE, STOPPED, has_one_reply
from saferetry.errors import RefusedInRecordError
from saferetry.records.beside import DDL, TOO_LATE, make_afterwards, make_beside, refuse_commands
from saferetry.records.patience import Patience
from saferetry.records.statements import Statements, running
from saferetry.records.troubles import (
    CONFLICT,
    NO_TRANSACTION,
    OF_TRANSACTIONS,
    UNKNOWN,
    Trouble,
    code_of,
    is_passing,
)
from saferetry.records.turns import Turns

_LOOK = 1.0  # seconds after which a statement that waits looks for whom it waits
_WAIT = 0.1  # seconds after which it may have waited for another call of the same record
_ENDS = ("commitTransaction", "abortTransaction")
_WRITES = ("insert", "update", "delete", "findAndModify")
_CLEANING_UP = 5.0  # seconds that freeing its locks may take


class LeftError(BaseException):
    """Ends a handler whose transaction is lost, at its next operation. No `Exception`: loops around it would never end."""


class Transaction:
    """One transaction, from before the handler's first operation to its end.

    Attributes:
        session: what the handler's operations join; None once it has ended.
        was_asked: whether there was any statement.
        inner: the records inside this one that are at work.
        patience: how long it may go on.
        wrote: returns how many writes a record, or a call inside the handler, has made.
        trouble: why it can neither be committed nor made again.
        error: the error behind that, or the last one.
    """

    def __init__(self, client: Any, comment: str, patience: Patience) -> None:
        """Prepare it; each command gets the comment."""
        self.session = client.start_session(causal_consistency=False)
        self.session.owner = self
        self.was_asked, self.inner, self.trouble = False, set[str](), Trouble.NONE
        self.error: BaseException | None = None
        self._client, self._comment, self.patience = client, comment, patience
        self._socket_timeout = client.options.pool_options.socket_timeout
        self._limit = int(SHARE * self._socket_timeout * 1000) if self._socket_timeout else None
        self._turns, self._statements = Turns(), Statements(client)
        self.after_waiting: Callable[[], Steps[None]]  # given by who runs the handler
        self.heard, self.wrote = self._statements.heard, self._statements.wrote.__getitem__
        self._undone = set[object]()  # calls of functions inside the handler
        self._mark, self._sent = _left.mark_of(comment), (time.monotonic(), None)
        self._is_lost = self._is_users_limit = self._was_left = False
        self._process, self._outer, self._end = os.getpid(), _joining.around.get(), ""

    def start(self) -> Steps[None]:
        """Start it for the driver; the server hears of it with the first statement."""
        majority = WriteConcern("majority", wtimeout=int(self.patience.left * 1000) + 1)
        yield lambda: self.session.start_transaction(
            ReadConcern("local"), majority, ReadPreference.PRIMARY
        )

    def commit(self) -> Steps[None]:
        """Commit, as often as needed to hear the answer; an error may mean that nobody knows.

        An operation that begins from now on is refused, or takes place after it.
        """
        self._end = "being committed"
        for attempt in count(1):
            try:
                yield from self._begin()
                yield self.session.commit_transaction
                break
            except BaseException as exc:
                is_lost = is_passing(exc) and not exc.has_error_label(UNKNOWN)  # type: ignore[attr-defined]
                if is_lost:  # if it was committed after all, the record's entry says so when it is made again
                    self._lose_all(exc)
                if (
                    not is_passing(exc)
                    or not self.patience.left
                    or (is_lost and not self._statements.can_repeat)
                ):
                    raise
            yield Pause(jittered(attempt, 0.001, 0.5))
        self._end, session, self.session = "committed", self.session, None
        yield session.end_session

    def give_up(self, *, is_done: bool = False) -> Steps[None]:
        """End it, with what may still be at work, unless it has ended, and free its locks. `is_done`: it wrote nothing."""
        if self.session is None:
            return
        self._end = "committed" if is_done else "given up"
        session, self.session = self.session, None  # what the handler leaves behind refers to it
        interruption: BaseException | None = None
        with (
            _driver.own_time(_CLEANING_UP, least=0.5),
            suppress(PyMongoError),
        ):  # the client may be closed
            for attempt in count():
                try:
                    if attempt or _left.looks_left(*self._sent):
                        _driver.forget(session)
                        yield Pause(jittered(attempt, 0.001, 0.1))
                    if self.was_asked and (_driver.time_left() or 0) > 0:
                        yield self._kill(
                            session
                        )  # nothing of a transaction is left half done by this
                        _driver.begin_anew(session)  # so the driver has nothing to abort
                    break
                except GeneratorExit:
                    raise
                except PyMongoError as exc:
                    if not is_passing(exc):
                        break  # some servers do not know it: then there is only the driver's abort
                except BaseException as exc:  # noqa: BLE001 - a cancellation or a signal has to wait
                    interruption = exc
            yield session.end_session
        if interruption:
            raise interruption

    def wait_for_others(self) -> Steps[None]:
        """Wait for the operations, and the inner records, of other threads and tasks that have begun."""
        yield Pause(0)  # tasks that were created begin
        self._is_lost |= self._turns.drop_dead()
        while self._turns or self.inner:
            if not self.patience.left:
                return self.lose(
                    Trouble.ERROR,
                    TimeoutError("an operation of another thread or task did not end"),
                )
            yield Pause(0.001)

    def lose(self, trouble: Trouble, error: BaseException | None) -> None:
        """Note that it can neither be committed nor made again."""
        if self.trouble is Trouble.NONE:
            self.trouble, self.error = trouble, error

    def is_refusal(self, exc: BaseException) -> bool:
        """Tell whether an error is an answer that stays. Atlas has one code for a refused login, which passes, and for more."""
        return not is_passing(exc, has_worked=code_of(exc) != self._statements.reply.get("code"))

    def undo(self, call: object, error: BaseException) -> None:
        """Take back what a function inside the handler has done, and refuse what a task of its still does."""
        self._undone.add(call)
        if self.wrote(call) and not self._statements.can_repeat:
            self.lose(Trouble.ERROR, error)
        elif self.wrote(call):
            self._statements.forget(call)
            self._lose_all(error)

    def refuse(self, what: str, instead: str) -> RefusedInRecordError:
        """Return the error for what cannot be part of a record; the record is not committed, even if it is caught."""
        error = RefusedInRecordError(f"{what} cannot be part of a record's transaction: {instead}")
        self.lose(Trouble.ERROR, error)
        return error

    def session_for(self, client: Any) -> Any:
        """Return the session for an operation in the handler's context; None: it is no part of the record.

        Raises:
            RefusedInRecordError: it would have to be part of the record, and cannot be.
        """
        if self._end == "committed" or os.getpid() != self._process:
            return None
        if self._undone & running.get():
            raise RefusedInRecordError(TOO_LATE)
        if client is not self._client:
            if not _joining.same_cluster(client, self._client):
                return self._outer and self._outer.session_for(
                    client
                )  # a record around this one, on another cluster
            raise self.refuse(
                "an operation of another client of the same cluster", "use the app's own client"
            )
        if self._end == "given up":
            raise RefusedInRecordError(TOO_LATE)
        return self.session

    def sending(self, command: MutableMapping[str, Any], conn: Any, *, numbered: bool) -> None:  # noqa: ARG002
        """Name the record in a command, and limit its time."""
        if self.session and _left.looks_left(*self._sent):
            _driver.forget(self.session)
        self._sent, name = (time.monotonic(), conn), next(iter(command))
        if name in _ENDS:
            return
        if "startTransaction" in command:
            command["readConcern"]["afterClusterTime"] = self._mark
        command.setdefault("comment", self._comment)
        if self._limit and command.get("maxTimeMS") == self._limit:
            del command["maxTimeMS"]  # the driver sends an insert's command again as it was
        self._is_users_limit = "maxTimeMS" in command
        self._statements.sending(command)
        if (
            self._limit
            and not self.patience.slow
            and (name in _WRITES or has_one_reply(command, name))
        ):
            command.setdefault("maxTimeMS", self._limit)

    def statement(self, call: Callable[..., Any], arguments: Mapping[str, Any]) -> Steps[Any]:
        """Make a call of the client's as part of the transaction, after those that have begun before.

        What happens meanwhile is no part of it: a signal's handler, a listener's writes, keys for encrypted fields.
        """
        if arguments["operation"] in _ENDS:
            return (yield call)
        if self._end:
            return (yield from make_afterwards(self._client, arguments, lambda: self._end))
        self._is_lost |= self._turns.drop_dead()
        ticket, self.was_asked = self._turns.take(), True
        try:
            yield from self._turns.wait(ticket)
            self.leave()
            self._refuse_leftovers()
            refuse_commands(arguments, self)
            if arguments["operation"] in DDL:
                if (
                    arguments["operation"] == "createIndexes" and self._statements
                ):  # it needs their locks
                    self._is_lost = True
                    yield self._kill(self.session)
                return (yield from make_beside(call, self))
            result = yield from self._send(call, arguments)
            self._refuse_leftovers()
            return result
        finally:
            self._turns.leave(
                ticket
            )  # not reached at once where a signal strikes between two steps

    def _kill(self, session: Any) -> Callable[[], Any]:
        return partial(self._client.admin.command, "killSessions", [session.session_id])

    def _refuse_leftovers(self) -> None:
        """Refuse what a task of a failed function inside the handler still does, and take it back."""
        if undone := self._undone & running.get():
            for call in undone:
                self.undo(call, self.error or RefusedInRecordError(TOO_LATE))
            raise RefusedInRecordError(TOO_LATE)

    def _lose_all(self, error: BaseException) -> None:
        """Let the next statement make the transaction again."""
        self._is_lost = True
        self.error = error if self.trouble is Trouble.NONE else self.error

    def leave(self) -> None:
        """Leave the handler once. If it swallows that, let it get to its end, in what is never committed."""
        if self.trouble is not Trouble.NONE and not self._was_left:
            self._was_left = True
            raise LeftError

    def _begin(self) -> Steps[None]:
        """See that the server has all statements so far."""
        while self._is_lost:
            self._is_lost = False
            _driver.begin_anew(self.session)
            if not (yield from self._statements.repeat()):
                self.patience.renew()  # whoever has changed the data gets on
                self.lose(
                    Trouble.NOT_NOW,
                    self.error or OperationFailure("what it has read has changed", NO_TRANSACTION),
                )
                self.leave()
                self._statements.forget()

    def _send(self, call: Callable[[], Any], arguments: Mapping[str, Any]) -> Steps[Any]:
        """Make a statement's call, as often as needed."""
        began = time.monotonic()
        self.patience.renew()  # the handler gets on
        for attempt in count(1):
            try:
                with self.patience.more_time(self._socket_timeout):
                    yield from self._begin()
                    result = yield from self._statements.make(call, arguments)
            except _driver.NOT_SENT as exc:
                if self._statements.was_sent(exc, arguments):
                    self._statements.keep(call, arguments)
                    self._statements.can_repeat = False
                raise
            except BaseException as exc:
                if not self._goes_on_after(exc, arguments["bulk"]):
                    raise
                if isinstance(exc, BulkWriteError) and not is_passing(exc):
                    continue  # without its refused member
            else:
                self._statements.keep(call, arguments)
                if time.monotonic() - began > _WAIT:
                    yield from self.after_waiting()
                return result
            if time.monotonic() - began > _LOOK:
                yield from _left.end_left(
                    self._client, self._mark
                )  # one of them may hold what this statement needs
            yield Pause(jittered(attempt, 0.001, 0.5))

    def _goes_on_after(self, exc: BaseException, bulk: Any) -> bool:
        """Note what an error means; tell whether the statement is made again."""
        code, patience = code_of(exc), self.patience
        self._lose_all(exc)
        patience.slow += isinstance(exc, NetworkTimeout) or (
            code == STOPPED and not self._is_users_limit
        )
        is_users = isinstance(exc, PyMongoError) and exc.timeout and _driver.time_left() is not None
        if is_users or (code == STOPPED and self._is_users_limit) or self.is_refusal(exc):
            if not self._statements.can_repeat or code in OF_TRANSACTIONS:
                self.lose(Trouble.ERROR, exc)
            elif isinstance(exc, BulkWriteError):
                _driver.leave_out(bulk, exc.details["writeErrors"])
                return True
            return False
        if code == CONFLICT:
            patience.renew()  # whoever has the document gets on
        if not (self._statements.can_repeat and patience.left):
            self.lose(Trouble.NOT_NOW, exc)
        return self.trouble is Trouble.NONE
