"""Finds the after-commit calls and timers that the arguments of `saferetry calls` name."""

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from uuid import UUID

import typer

from saferetry._base.validation import require
from saferetry._tools.cli import output
from saferetry._tools.cli.options import load_app
from saferetry._worker.outbox.calls import parked
from saferetry._worker.outbox.calls.parked import ParkedCall
from saferetry._worker.outbox.store import TIMER_PREFIX, OutboxStore
from saferetry._worker.registry import registry_of
from saferetry._worker.runtime.blocking import step_runner_for
from saferetry.errors import ConfigurationError


class CallSelection:
    """The calls that a command's arguments name.

    Waiting calls need `unknown` or `owner`, because another process may have their functions. Those
    that are being repeated, and timers that are named by their IDs, can also be asked for with
    `with_waiting`.

    Attributes:
        store: the outbox of the app, or of the `owner`.
        functions: the names of that app's after-commit functions, as far as they are known.
        adjective: "parked", "unknown" or "scheduled".
        run_steps: runs operations on the app's client.
    """

    def __init__(
        self,
        reference: str,
        uri: str | None,
        ids: Sequence[str] | None,
        function: str | None,
        *,
        unknown: bool = False,
        owner: str | None = None,
        scheduled: bool = False,
    ) -> None:
        require(not (scheduled and unknown), "omit --scheduled: --unknown includes such timers")
        self._ids = list(dict.fromkeys(map(_parse_id, ids or ())))
        registry = registry_of(load_app(reference, uri))
        self.store = registry.outbox
        self.functions = set(registry.functions)
        self._is_unknown = unknown
        if owner is not None and owner != self.store.app:
            self.store = OutboxStore(owner, self.store.client, self.store.database)
            self.functions = set()
            self._is_unknown = True
        self._is_scheduled = scheduled
        self.adjective = "scheduled" if scheduled else "unknown" if self._is_unknown else "parked"
        self.run_steps = step_runner_for(self.store.client)
        self._function = None if function is None else self._stored_name(function)

    def find(self, *, with_arguments: bool = False, with_waiting: bool = False) -> list[ParkedCall]:
        """Return the calls, and say which IDs name none.

        Raises:
            ConfigurationError: neither the app nor a parked call knows the function.
        """
        searched = self.adjective
        if self._is_scheduled:
            calls = list(self.scheduled(with_arguments=with_arguments))
        else:
            calls = self._find_parked(with_arguments=with_arguments)
        if with_waiting and self.adjective == "parked":
            searched = "parked, repeated or scheduled"
            calls += self._find_repeated(calls, with_arguments=with_arguments)
            # Only now, because no index has the IDs, and there can be millions of timers.
            if ids := self._ids_beyond(calls):
                calls += self._read_timers(ids, with_arguments=with_arguments)
        for missing in self._ids_beyond(calls):
            output.note(f"{missing} is not among the {searched} calls.")
        return calls

    def scheduled(self, *, with_arguments: bool) -> Iterator[ParkedCall]:
        """Yield the timers that have yet to fire, as they are read.

        Raises:
            ConfigurationError: the function has no such timers, and the app does not know it.
        """
        timers = self._read_timers(self._ids, with_arguments=with_arguments)
        first = [timer] if (timer := next(timers, None)) else []
        self._require_function(first)
        yield from first
        yield from timers

    def with_key(self, parts: Sequence[str]) -> list[ParkedCall]:
        """Return the timers whose key is or begins with these parts, even if they are parked.

        Raises:
            ConfigurationError: a part is empty, or the function is unknown and has no such timer.
        """
        require(all(parts), "--key is empty: give a timer's key")
        found = self.run_steps(parked.find_keyed(self.store, parts))
        if found is None:
            output.note(
                "The outbox has no index of keys, which the first timer with a key creates. "
                "--scheduled lists all timers."
            )
        timers = [each for each in found or () if self._function in (None, each.function)]
        self._require_function(timers)
        return timers

    def adjective_of(self, call: ParkedCall) -> str:
        """Return `adjective`, or "repeated" or "scheduled" for a call that `with_waiting` adds."""
        if call.is_repeated:
            return "repeated"
        return "scheduled" if self.adjective == "parked" and call.parked is None else self.adjective

    def announce(self, verb: str, *, with_waiting: bool = False) -> list[ParkedCall]:
        """Return the calls, after saying how many of each function and error they are."""
        calls = self.find(with_waiting=with_waiting)
        if not calls:
            output.say(f"There is no {self.adjective} call to {verb}.")
            return []
        counts = Counter((call.function, call.error) for call in calls)
        output.table(
            ["FUNCTION", "ERROR", "CALLS"], [[*kind, count] for kind, count in counts.items()]
        )
        output.say()
        for adjective, count in Counter(map(self.adjective_of, calls)).items():
            output.say(f"{adjective.title()} calls to {verb}: {count:,}.")
        return calls

    def require_each_id(self, changed: int, explanation: str) -> None:
        """Fail the command if it has changed fewer calls than it was given IDs."""
        if changed < len(self._ids):
            output.note(explanation)
            raise typer.Exit(1)

    def _stored_name(self, name: str) -> str:
        """Return the name of a timer with its prefix, which the operator may have left out.

        An after-commit function has no other name, so it wins if both are possible.
        """
        timer = TIMER_PREFIX + name
        if not self._may_mean(timer):
            return name
        if self._is_scheduled or not self._may_mean(name):
            return timer
        output.note(f"{name} is the after-commit function. For the timer, give {timer}.")
        return name

    def _may_mean(self, name: str) -> bool:
        if name in self.functions:
            return self.adjective != "unknown"
        return self.run_steps(parked.has_calls(self.store, name))

    def _require_function(self, found: Sequence[ParkedCall]) -> None:
        require(
            found or self._is_unknown or self._function in (None, *self.functions),
            f"App {self.store.app!r} has no after-commit function {self._function!r}, and no "
            f"parked call of one; its functions are: {', '.join(sorted(self.functions)) or 'none'}."
            " To list or discard its waiting calls, add --unknown",
        )

    def _find_parked(self, *, with_arguments: bool) -> list[ParkedCall]:
        find = partial(parked.find_parked, self.store)
        if self._is_unknown:
            find = partial(parked.find_unknown, self.store, self.functions)
        calls = self.run_steps(find(self._ids, self._function, with_arguments=with_arguments))
        self._require_function(calls)
        return calls

    def _find_repeated(
        self, found: Sequence[ParkedCall], *, with_arguments: bool
    ) -> list[ParkedCall]:
        ids = self._ids_beyond(found)
        if self._ids and not ids:
            return []
        # Another process's calls need `unknown`, even if they are being repeated.
        functions = self.functions if self._function is None else self.functions & {self._function}
        return self.run_steps(
            parked.find_repeated(self.store, functions, ids, with_arguments=with_arguments)
        )

    def _read_timers(self, ids: Sequence[str], *, with_arguments: bool) -> Iterator[ParkedCall]:
        timers = parked.ScheduledTimers(
            self.store, ids, self._function, with_arguments=with_arguments
        )
        while page := self.run_steps(timers.next_page()):
            yield from page

    def _ids_beyond(self, calls: Sequence[ParkedCall]) -> list[str]:
        found = {call.id for call in calls}
        return [each for each in self._ids if each not in found]


def _parse_id(text: str) -> str:
    try:
        return str(UUID(text))
    except ValueError:
        raise ConfigurationError(
            f"{text!r} is not a call's ID: give a whole UUID, as `saferetry calls list` shows it"
        ) from None
