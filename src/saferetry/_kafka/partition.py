"""One partition at work: its messages are done in order, by one worker at a time."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from pymongo.errors import ConnectionFailure, PyMongoError

from saferetry import events
from saferetry._kafka.batch import Group, Topic
from saferetry._kafka.offsets import MovedError, Progress
from saferetry._steps import Steps, jittered
from saferetry.errors import KeyReusedError, SafeRetryError
from saferetry.records.entries import Record
from saferetry.records.once import Executions, Failure, is_hopeless
from saferetry.records.patience import Patience
from saferetry.records.troubles import End, code_of, is_passing

_MOST, _MOST_BYTES = 10_000, 16_000_000  # messages that wait, and their size
_REST = 1.0  # seconds of a partition whose message cannot be done now
_ROUNDS = 10  # with a passing error that is nobody else's fault: then the message has failed
_MOVE, _CHECK, _WARN = 1.0, 60.0, 60.0  # seconds
_OVERLOADED = (462, 509)  # newer servers say so without a label
_log = logging.getLogger("saferetry")


class Partition:
    """Messages that were polled, and how far they are done. The polling thread appends, a worker takes from the front.

    Attributes:
        turn: held by the worker that is at it.
        at_work: when the messages at work began, or None.
        is_revoked: whether it does nothing more.
        back_to: an offset that the polling thread must go back to, or None.
        is_paused: whether the polling thread takes no more of its messages.
        end: of the log, as heard last.
        told: the offset that Kafka has heard.
    """

    def __init__(
        self,
        topic: Topic,
        progress: Progress,
        client: Any,
        play: Callable[[Steps[Any]], Any],
        bury: Callable[..., None],
    ) -> None:
        """Prepare it; `bury` sends a message to a topic for failed ones, and says why."""
        self.topic, self.progress = topic, progress
        self.messages: deque[Any] = deque()
        self._bytes_in = self._bytes_out = 0  # of all messages that came and went
        self.turn = threading.Lock()
        self.at_work: float | None = None
        self.is_revoked = self.is_paused = False
        self.back_to: int | None = None
        self.end = 0
        self.told: int | None = None
        self._client, self._play, self._bury = client, play, bury
        self._patience = Patience(0.0)
        self._done = (
            progress.next or 0
        )  # behind the last message that is done, whether it wrote or not
        self._size = (
            topic.together
        )  # of the next group: smaller after one that was lost, until it is done
        self._rounds = 0
        self._moved = time.monotonic()
        self._rests_until = self._warned = 0.0

    @property
    def has_work(self) -> bool:
        """Whether a worker should come by."""
        now = time.monotonic()
        is_free = not self.is_revoked and self.back_to is None and self._rests_until <= now
        return is_free and (bool(self.messages) or now - self._moved > _CHECK)

    @property
    def fill(self) -> float:
        """How full the queue is; 1 is full."""
        return max(len(self.messages) / _MOST, (self._bytes_in - self._bytes_out) / _MOST_BYTES)

    def add(self, message: Any) -> None:
        """Append a message that was polled."""
        self._bytes_in += len(message)
        self.messages.append(message)

    def go_back(self) -> None:
        """Forget what was polled: the polling thread goes on at `back_to`."""
        self.messages.clear()
        self._bytes_in, self.back_to = self._bytes_out, None

    def health(self) -> dict[str, Any]:
        """Say how it is: see `App.health`."""
        now, began = time.monotonic(), self.at_work
        return {
            "partition": str(self.progress),
            "lag": max(0, self.end - (self.progress.next or 0)),
            "at_work": None if began is None else now - began,
            "rests": self._rests_until > now,
            "moved": now - self._moved,
        }

    def revoke(self) -> None:
        """Let the messages at work end if they can, and none begin."""
        self.is_revoked = True
        self._patience.end()

    def work(self) -> None:
        """Do the next messages, or see whether somebody else has moved the progress. What passes is waited for."""
        if not self.has_work:
            return  # another worker was here after the look at it
        self.at_work = time.monotonic()
        try:
            try:
                self._go_on()
            except MovedError:
                self._catch_up()
        except PyMongoError as exc:  # at a statement of ours, or a message has failed with it
            if self._rounds >= _ROUNDS or not is_passing(exc, has_worked=True):
                raise
            self._rest(exc)
        finally:
            self.at_work = None

    def settle(self) -> None:
        """Move the progress behind messages that are done and wrote nothing."""
        if self._done > (self.progress.next or 0):
            self._play(self.progress.move(self._done))
        self._moved = time.monotonic()

    def _go_on(self) -> None:
        self._drop_what_is_done()
        if not self.messages:
            self._play(self.progress.find())
            self._moved = time.monotonic()
            return
        self._do_next()
        self._drop_what_is_done()
        if not self.messages or time.monotonic() - self._moved > _MOVE:
            self.settle()

    def _drop_what_is_done(self, exc: Exception | None = None) -> None:
        """Drop messages that are done; one that was given up goes to the dead letters first."""
        while self.messages and self.messages[0].offset() < self._done:
            if self.messages[0].offset() == self.progress.dead:
                self._bury(self.topic.dead_letters, self.messages[0], exc)
                self._play(self.progress.move(self._done))
            self._bytes_out += len(self.messages.popleft())

    def _do_next(self) -> None:
        """Do as many messages as share a transaction now. If it is lost, it decides nothing unless there was only one."""
        messages = [self.messages[at] for at in range(min(self._size, len(self.messages)))]
        calls = (
            [(messages, messages[-1])]
            if self.topic.batch
            else [(message, message) for message in messages]
        )
        group = self._group(self.topic.handler.function, calls)
        exc = self._execute(group)
        if exc is None:
            self._size, self._rounds = min(2 * self._size, self.topic.together), 0
            self._play(self.topic.row.end())
        elif self.is_revoked:
            return  # whoever is next decides
        elif len(messages) > 1:
            self._size = (len(messages) // 2 if self.topic.batch else group.at) or 1
        elif self._is_not_now(exc):
            self._rest(exc)
        else:
            self._fail(messages[0], exc, group.attempts)

    def _group(self, function: Callable[[Any], Any], calls: list[tuple[Any, Any]]) -> Group:
        key = f"{self.progress}/{self.messages[0].offset()}"
        return Group(
            Record(self.progress.app, self.topic.handler.name, key, b""),
            self._client,
            function,
            calls,
        )

    def _execute(self, group: Group) -> Exception | None:
        """Make a group's calls in a transaction that moves the progress, and return what they have failed with."""
        self._patience = Patience(self._client._saferetry.record_ms / 1000)
        while True:
            if self.topic.transaction:
                executions = Executions(group, self._client, self.progress, self._patience)
                end, value = self._play(executions.execute())
            else:
                end, value = self._play(group.call_without_transaction())
            if end is End.COMMIT:
                self._done = group.end
                if value is not None:
                    self.progress.next, self._moved = value, time.monotonic()
                self._tell("done")
                return None
            self._play(self.progress.find())  # it may have been committed after all
            if (
                end is not End.AGAIN
                or len(group.calls) > 1
                or not self._patience.left
                or is_hopeless(value, group.attempts)
            ):
                return value  # type: ignore[no-any-return]
            self._tell("again", value)
            time.sleep(jittered(group.attempts, 0.001, 0.5))

    def _is_not_now(self, exc: Exception) -> bool:
        """Tell whether a message has not failed: the same may work later."""
        if (
            isinstance(exc, (ConnectionFailure, MovedError, *self.topic.handler.retry_on))
            or code_of(exc) in _OVERLOADED
        ):
            return True  # nobody's fault: without end, as a service that is down for an hour must not fill the dead letters
        self._rounds += 1
        return is_passing(exc, has_worked=True) and self._rounds < _ROUNDS

    def _rest(self, exc: Exception) -> None:
        now = time.monotonic()
        self._rests_until = now + _REST
        if now - self._warned > _WARN:
            self._warned = now
            _log.warning("%s rests at offset %s: %s", self.progress, self._done, type(exc).__name__)
            self._tell("paused", exc)

    def _fail(self, message: Any, exc: Exception, attempts: int) -> None:
        """Let `on_failure` or the dead letters have a message that has failed.

        Raises:
            SafeRetryError: too many have failed in a row. This message stays where it is.
        """
        topic, offset = self.topic, message.offset()
        if isinstance(exc, SafeRetryError) and not isinstance(exc, KeyReusedError):
            raise exc  # the program's fault, not the message's
        self._tell("failed", exc)
        length = self._play(topic.row.add())
        if topic.stop_after is not None and length >= topic.stop_after:
            raise SafeRetryError(
                f"{length} messages of {topic.name!r} in a row have failed, the last one at {self.progress} {offset}: stopped, "
                "as an outage or a bad deployment would fail them all. It is tried again at the next start. If they are junk, "
                "pass stop_after=None"
            ) from exc
        if topic.handler.on_failure is not None:
            failure = Failure(
                topic.handler.name,
                f"{self.progress}/{offset}",
                {topic.handler.parameter: message},
                exc,
                attempts,
            )
            if error := self._execute(self._group(topic.handler.on_failure, [(failure, message)])):
                raise error
            self.settle()  # it is remembered in any case
        elif topic.dead_letters is None:
            raise exc
        else:
            self._play(self.progress.move(offset + 1, dead=offset))
            self._done = offset + 1
            self._drop_what_is_done(exc)

    def _catch_up(self) -> None:
        """Go on where somebody else has moved the progress."""
        before = self._done
        self._play(self.progress.read())
        if self.progress.next is None:
            raise self.progress.lost(before)
        self._done = self.progress.next
        if self._done < before:
            _log.warning(
                "%s: progress went back from %s to %s, by a restored backup or a replay: effects from there on are made again",
                self.progress, before, self._done,
            )  # fmt: skip
        start = (
            self._done if self.progress.dead is None else self.progress.dead
        )  # nobody may have sent that one
        if start < before:
            self.back_to = start

    def _tell(self, kind: events.Kind, exc: Exception | None = None) -> None:
        seconds = time.monotonic() - (self.at_work or 0.0)
        events.tell(
            kind, app=self.progress.app, handler=self.topic.handler.name, seconds=seconds, exc=exc
        )
