"""Recognizes a possible retry of an `update_many` or `delete_many`, without judging its update.

After such a write has ended with an unknown outcome, a possible retry is the same caller's write of
that kind with the same collection and filter. Ranges count as the same if they overlap, because a
loop may compute them from the clock. That write may just as well be new work, so it is refused only
under `refuse_repeats`, and otherwise reported.

A bound may be an object of the application's, whose comparison raises. That statement then matches
nothing, and the others of its call are still compared.
"""

import datetime as dt
import logging
import math
import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import filterfalse
from operator import attrgetter
from typing import Any, NamedTuple
from uuid import UUID

from bson import DatetimeMS, ObjectId, Timestamp
from bson.codec_options import CodecOptions

from saferetry._base import clock, own_collections
from saferetry._base.log_limit import POSSIBLE_RETRIES
from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.retry.guard.caller import Caller
from saferetry._client.retry.guard.write_analysis import (
    COMPARISON_ERRORS,
    in_utc,
    is_multi,
    only_assigns,
)
from saferetry._client.retry.guard.write_comparison import digest_of_filters
from saferetry._client.retry.resend.statement_effects import COMPARISONS

REFUSAL_WINDOW = 60.0  # seconds; an application's retry loop comes back sooner

_WARNING = (
    "%s: a multi-document write has the filter of an earlier one whose outcome is unknown. If it "
    "is a retry, it may have been applied twice: check the data. To make a retry safe, write in a "
    "handler, with @app.once. If a second run is harmless, write inside "
    "`with saferetry.repeatable():`"
)

_OWN_COLLECTIONS = frozenset(each.name for each in own_collections.ALL)
# A comparison matches only values of its bound's type. Any other bound counts as a plain value.
_BOUND_TYPES: tuple[Any, ...] = (
    int | float,
    str,
    dt.datetime,
    DatetimeMS,
    ObjectId,
    Timestamp,
    UUID,
)
_EXCLUSIVE = {"$gt": 1, "$lt": -1}  # such a bound sorts just after, or just before, its value

type _Path = tuple[str | int, ...]

_log = logging.getLogger("saferetry")


class _Range(NamedTuple):
    """The values that a field may have. Both ends are included, and the defaults are infinite."""

    low: tuple[Any, ...] = (-1,)
    high: tuple[Any, ...] = (1,)

    def narrowed(self, operator: str, value: object) -> _Range:
        """Return the part that also satisfies a comparison."""
        bound = (0, in_utc(value), _EXCLUSIVE.get(operator, 0))
        if operator in ("$gt", "$gte"):
            return _Range(max(self.low, bound), self.high)
        return _Range(self.low, min(self.high, bound))

    def overlaps(self, other: _Range) -> bool:
        """Return whether a value can be in both."""
        return self.low <= other.high and other.low <= self.high


@dataclass(slots=True, eq=False)
class Failure:
    """A multi-document statement whose outcome is unknown. The times are monotonic.

    Attributes:
        namespace: its collection.
        ranges: those of its filter; at least one.
        order: the end and then the start of the first.
        lowest: the lowest start of a first range, among this failure and those sorted after it.
        servers: those of its client.
        caller: the thread or task that has sent it.
        failed_at: when its call ended. A call that was under way by then is no retry.
        refuses_until: until when `refuse_repeats` refuses the calls that begin.
        reports_until: until when such a call is reported. The one warning ends that time. A refusal
            extends it, so that the try which finally gets through is not missed.
    """

    namespace: Namespace
    ranges: tuple[_Range, ...]
    order: tuple[object, object]
    lowest: tuple[Any, ...]
    servers: frozenset[object]
    caller: Caller
    failed_at: float
    refuses_until: float
    reports_until: float

    def has_expired(self, now: float) -> bool:
        """Return whether it no longer concerns a call that begins now."""
        return now >= max(self.refuses_until, self.reports_until)


# By collection, then by the kind of write and its filter without the bounds, and sorted by `order`.
type Failures = dict[Namespace, dict[object, list[Failure]]]
_ORDER = attrgetter("order")
_LOWEST = attrgetter("lowest")


class _Memory(threading.local):
    """A thread's failures. A call keeps those that it found at its start, even if it waits long.

    Expired failures are therefore dropped by replacing the dictionary, and never from within it.
    """

    def __init__(self) -> None:
        self.failures: Failures = {}
        self._swept = clock.monotonic()

    def sweep(self) -> None:
        """Forget what has expired, at most once a minute."""
        now = clock.monotonic()
        if now - self._swept < REFUSAL_WINDOW:
            return
        kept: Failures = {}
        for namespace, by_filter in self.failures.items():
            for key, failures in by_filter.items():
                if recent := [each for each in failures if not each.has_expired(now)]:
                    kept.setdefault(namespace, {})[key] = recent
        self.failures, self._swept = kept, now


memory = _Memory()


def remember(
    writes: Iterable[WriteOperation], codec: CodecOptions[Any], servers: frozenset[object]
) -> None:
    """Record the multi-document statements of a write whose outcome is unknown."""
    memory.sweep()
    now = clock.monotonic()
    caller = Caller()
    for write in filter(is_multi, writes):
        if write.namespace.collection in _OWN_COLLECTIONS:  # those are safe to repeat
            continue
        with suppress(*COMPARISON_ERRORS):
            key, ranges = _describe(write, codec)
            failures = memory.failures.setdefault(write.namespace, {}).setdefault(key, [])
            failure = Failure(
                namespace=write.namespace,
                ranges=ranges,
                order=(ranges[0].high, ranges[0].low),
                lowest=ranges[0].low,
                servers=servers,
                caller=caller,
                failed_at=now,
                refuses_until=now + REFUSAL_WINDOW,
                reports_until=now + REFUSAL_WINDOW,
            )
            _insert(failure, failures)


def _insert(failure: Failure, failures: list[Failure]) -> None:
    """Keep the order, and correct `lowest` only as far back as it changes."""
    index = bisect_right(failures, failure.order, key=_ORDER)
    if index < len(failures):
        failure.lowest = min(failure.lowest, failures[index].lowest)
    failures.insert(index, failure)
    while index and failure.lowest < failures[index - 1].lowest:
        index -= 1
        failures[index].lowest = failure.lowest


class Retries:
    """Finds the failures that one call may repeat.

    Args:
        failures: the memory's, as of the call's start.
        began: the monotonic time of that start.
        writes: the call's statements.
        codec: the options with which they are encoded.
        servers: those of its client.
    """

    def __init__(
        self,
        failures: Failures,
        began: float,
        writes: Iterable[WriteOperation],
        codec: CodecOptions[Any],
        servers: frozenset[object],
    ) -> None:
        self._failures = failures
        self._began = began
        self._writes = [each for each in writes if each.namespace in failures and is_multi(each)]
        self._codec = codec
        self._servers = servers

    @property
    def is_refusable(self) -> bool:
        """Whether `refuse_repeats` refuses the call."""
        return any(self._find(self._writes, attrgetter("refuses_until")))

    def on_refused(self) -> None:
        """Keep watching for the write, which a loop may repeat until the refusal has expired."""
        for failure in self._to_report():
            failure.reports_until = clock.monotonic() + REFUSAL_WINDOW

    def on_sent(self, *, is_reported: bool) -> None:
        """Warn, unless the call only assigns or deletes, or its failures have had their warning.

        Args:
            is_reported: whether the call has been logged already, which counts as that warning.
        """
        namespaces = set()
        for failure in self._to_report():
            failure.reports_until = -math.inf
            namespaces.add(".".join(failure.namespace))
        if namespaces and not is_reported:
            level, remark = POSSIBLE_RETRIES.admit()
            _log.log(level, _WARNING + remark, " ".join(sorted(namespaces)))

    def _to_report(self) -> Iterator[Failure]:
        return self._find(filterfalse(only_assigns, self._writes), attrgetter("reports_until"))

    def _find(
        self, writes: Iterable[WriteOperation], until: Callable[[Failure], float]
    ) -> Iterator[Failure]:
        for write in writes:
            with suppress(*COMPARISON_ERRORS):
                key, ranges = _describe(write, self._codec)
                failures = self._failures[write.namespace].get(key, [])
                for failure in _near(ranges[0], failures):
                    if (
                        failure.failed_at <= self._began < until(failure)
                        and all(map(_Range.overlaps, ranges, failure.ranges, strict=True))
                        and failure.caller.is_current
                        and not failure.servers.isdisjoint(self._servers)
                    ):
                        yield failure


def _near(first: _Range, failures: list[Failure]) -> list[Failure]:
    """Return the failures whose first range may overlap this one: few, if theirs are disjoint."""
    start = bisect_left(failures, (first.low,), key=_ORDER)
    return failures[start : bisect_right(failures, first.high, start, key=_LOWEST)]


def _describe(write: WriteOperation, codec: CodecOptions[Any]) -> tuple[object, tuple[_Range, ...]]:
    """Return what a statement's retry has in common with it, and the ranges of its filter."""
    ranges: dict[_Path, _Range] = {}
    try:
        rest = _without_bounds(write.statement["q"], (), ranges)
    except RecursionError:  # the driver cannot encode it either
        rest, ranges = None, {}
    if not all(each.overlaps(each) for each in ranges.values()):
        rest, ranges = write.statement["q"], {}  # it can still match an array, or cause an upsert
    digest = digest_of_filters([write._replace(statement={"q": rest})], codec)
    return (write.kind, digest, *ranges), tuple(ranges.values()) or (_Range(),)


def _without_bounds(query: object, path: _Path, ranges: dict[_Path, _Range]) -> object:
    """Move a filter's bounds into `ranges`, by their place in the filter and their type."""
    if not isinstance(query, Mapping):
        return query
    rest: dict[str, object] = {}
    for name, value in query.items():
        if name in COMPARISONS and (kind := _kind_of_bound(value)) is not None:
            ranges[*path, kind] = ranges.get((*path, kind), _Range()).narrowed(name, value)
        elif name in ("$and", "$or", "$nor") and isinstance(value, list | tuple):
            # The clauses of `$and` narrow one range, which is how Django writes it.
            rest[name] = [
                _without_bounds(clause, path if name == "$and" else (*path, name, index), ranges)
                for index, clause in enumerate(value)
            ]
        else:
            rest[name] = _without_bounds(value, (*path, name), ranges)
    return rest


def _kind_of_bound(value: object) -> int | None:
    return next((index for index, kind in enumerate(_BOUND_TYPES) if isinstance(value, kind)), None)
