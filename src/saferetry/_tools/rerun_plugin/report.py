"""The wording of failures and of the summary. Each gives a line, a remedy and the manual's rule."""

import re
import textwrap
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from saferetry._base.tracebacks import chain_of
from saferetry._tools.rerun_plugin.findings import Findings, Write

_WIDTH = 88
_MAX_MISSED = 50  # names of handlers, which fill about ten lines

_RAISING = "docs/handler-rules.md#do-not-raise-after-a-write-that-you-want-to-keep"
_EFFECTS = "docs/handler-rules.md#send-email-and-messages-after-the-commit"
_RETRYING = "docs/handler-rules.md#let-saferetry-do-the-retrying"
_MEMORY = "docs/handler-rules.md#keep-state-in-mongodb-not-in-memory"
_STREAMS = "docs/handler-rules.md#read-files-and-streams-before-the-call"
_FAILED_MESSAGES = "docs/dead-letters.md"
_COUNTING = "docs/handler-rules.md#write-a-shared-document-before-you-count"
_CORRECT_TESTS = "docs/testing.md#correct-tests-that-fail"

# Whoever only adds the decorator loses the effect, so the worker is part of each such remedy.
_AFTER_COMMIT = (
    "an @app.after_commit function, and deploy `saferetry run`, without which that function "
    "never runs."
)


def _advice(text: str, *links: str) -> str:
    lines = textwrap.wrap(text, _WIDTH, break_on_hyphens=False, break_long_words=False)
    return "\n".join([*lines, *(f"See saferetry's {link}" for link in links)])


_LEFTOVERS = _advice(
    "Look for something that the first attempt has changed and no rollback undoes: a cache, a "
    "global, an object from before the call, or a stream. Load state from MongoDB inside the "
    "handler, and read streams before the call.",
    _MEMORY,
    _STREAMS,
)
_OWN_LOOP = _advice(
    "If a retry loop in the handler has repeated the write, use retry_on= instead.", _RETRYING
)
_USED_UP_MOCK = _advice(
    "If a mock has run out of answers in side_effect, give it a function instead of a list.",
    _CORRECT_TESTS,
)
_OTHER_CLUSTER = _advice(
    f"Move the write into {_AFTER_COMMIT}",
    _EFFECTS,
)
_OWN_ASSERTION = _advice(
    "If this test passes without --saferetry-rerun, look for an email, a request or a task that "
    f"each attempt repeats. Move it into {_AFTER_COMMIT} In a test, call saferetry.testing.drain. "
    "Also look for a change to a cache, a global or an object from before the call. If the test "
    "only counts something harmless, such as lookups or log lines, the handler is correct.",
    _EFFECTS,
    _MEMORY,
    _CORRECT_TESTS,
)
_REVIEW_ROLLBACKS = _advice(
    "Should any of these writes stay? Then return the outcome from the handler, and raise after "
    "the call. That outcome is final: a retry with the same key gets it too.",
    _RAISING,
)
_REVIEW_TOPIC_ROLLBACKS = _advice(
    "A failed message is meant to leave no writes. Should any of these stay? Then return instead "
    "of raising, but in a loop over a batch, use `continue`, or its other messages are lost. The "
    "message then counts as processed, and makes no dead letter.",
    _FAILED_MESSAGES,
)
_REVIEW_TASKS = _advice(
    "Each attempt queues the task again, and Celery can run it before the commit. Queue it in "
    f"{_AFTER_COMMIT}",
    _EFFECTS,
)
_REVIEW_REQUESTS = _advice(
    "Each attempt sends the request again, and no rollback undoes it. If it changes something, "
    f"send it in {_AFTER_COMMIT}",
    _EFFECTS,
)
_REVIEW_SEARCHES = _advice(
    "Most of these are harmless. Does the result decide something, such as whether this call is "
    "the last of several? Overlapping calls do not see each other's writes, so they must all write "
    "one shared document first. If they already do, nothing is wrong.",
    _COUNTING,
)


def different_writes(
    handler: str, counts: tuple[int, int], first: Counter[Write], second: Counter[Write]
) -> str:
    """Describe two attempts with these numbers of effective writes, and with these sent ones."""
    lines = [
        f"{handler} made {_number(counts[0], 'write')}, but {counts[1]} when it ran again after a "
        "rollback."
    ]
    if first == second:
        lines.append("One of these matched no document, or a nested handler was not called:")
        lines += _listed(first)
    lines += [
        f"  {write} (first attempt: {first[write]}, second: {second[write]})"
        for write in first | second
        if first[write] != second[write]
    ]
    lines.append(_LEFTOVERS)
    if any(0 < second[write] < count for write, count in first.items()):
        lines.append(_OWN_LOOP)
    return "\n".join(lines)


def failed_rerun(handler: str, line: str, error: BaseException) -> str:
    """Describe the error of a second attempt."""
    text = traceback.format_exception_only(error)[0].partition("\n")[0]
    lines = [f"{handler} succeeded, but raised when it ran again after a rollback."]
    lines.append(f"  {line}: {text}")
    if any(isinstance(each, StopIteration | StopAsyncIteration) for each in chain_of(error)):
        lines.append(_USED_UP_MOCK)
    return "\n".join([*lines, _LEFTOVERS])


def refused_rerun(handler: str, error: BaseException, writes: Iterable[Write]) -> str:
    """Describe a call that saferetry has not run again, because of one of these writes."""
    heading = f"{handler} was refused a second attempt, because of one of these writes."
    return "\n".join([heading, *_listed(writes), _advice(f"The reason: {error}.", _MEMORY)])


def other_cluster(handler: str, write: Write) -> str:
    """Describe a write that is not part of the handler's transaction."""
    heading = f"{handler} writes to another cluster, so each attempt repeats that write."
    return "\n".join([heading, f"  {write}", _OTHER_CLUSTER])


def ran_twice(handlers: Iterable[tuple[str, str]]) -> str:
    """Explain a test's own failure, given the first line and the name of each rerun handler."""
    places = _listed(f"{line}: {name}" for line, name in handlers)
    heading = "In this test, these handlers were rolled back and ran twice:"
    return "\n".join([heading, *places, _OWN_ASSERTION])


def summary(findings: Findings, missed: Sequence[str] = (), *, is_verbose: bool = False) -> str:
    """Return the number of reruns, the handlers that have had none, and the places to review.

    The places come last, so that they stay on the screen.
    """
    paragraphs = [_totals(findings)]
    if missed:
        paragraphs.append(_not_checked(missed, is_verbose=is_verbose))
    undone = "writes that an exception has rolled back"
    for heading, places, advice in (
        (undone, _with_writes(findings.rollbacks), _REVIEW_ROLLBACKS),
        (
            f"{undone} in a topic's handler",
            _with_writes(findings.topic_rollbacks),
            _REVIEW_TOPIC_ROLLBACKS,
        ),
        ("Celery tasks that a handler queues", _with_handlers(findings.tasks), _REVIEW_TASKS),
        ("HTTP requests that a handler sends", _with_handlers(findings.requests), _REVIEW_REQUESTS),
        ("searches that follow a write", _with_handlers(findings.searches), _REVIEW_SEARCHES),
    ):
        if lines := list(places):
            paragraphs.append("\n".join([f"To review: {heading}", *lines, advice]))
    paragraphs += [
        f"To review: found in a test that was skipped or expected to fail\n{breach}"
        for breach in sorted(set(findings.excused))
    ]
    return "\n\n".join(paragraphs)


def _totals(findings: Findings) -> str:
    if not findings.reruns:
        return _advice(
            "0 handler calls ran twice, so no rerun was checked. Only calls that write and return "
            "count, and not those in another process or in deliver_twice."
        )
    text = f"{_number(len(findings.reruns), 'handler call')} ran twice: "
    text += f"{_tally(name for _, name in findings.reruns)}."
    if findings.unchecked:
        text += (
            " Some overlapped with other writers, so their attempts were not compared: "
            f"{_tally(findings.unchecked)}."
        )
    return _advice(text)


def _not_checked(handlers: Sequence[str], *, is_verbose: bool) -> str:
    shown = handlers if is_verbose else handlers[:_MAX_MISSED]
    text = f"{_number(len(handlers), 'handler')} not checked by a rerun: {', '.join(shown)}"
    if hidden := len(handlers) - len(shown):
        text += f", and {hidden} more (use -v, without -q, to see all)"
    return _advice(f"{text}.")


def _with_writes(rollbacks: Iterable[tuple[str, str]]) -> Iterator[str]:
    for cause, writes in _grouped(rollbacks).items():
        yield f"  {cause}"
        yield from (f"    {write}" for write in writes)


def _with_handlers(pairs: Iterable[tuple[str, str]]) -> Iterator[str]:
    for place, handlers in _grouped(pairs).items():
        yield f"  {place} (from {', '.join(handlers)})"


def _grouped(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    groups: dict[str, set[str]] = {}
    for key, value in pairs:
        groups.setdefault(key, set()).add(value)
    return {
        key: sorted(groups[key], key=_natural_order) for key in sorted(groups, key=_natural_order)
    }


def _listed(places: Iterable[object]) -> list[str]:
    return sorted({f"  {place}" for place in places}, key=_natural_order)


def _natural_order(text: str) -> str:
    """Sort line 9 before line 10."""
    return re.sub(r"\d+", lambda number: number[0].zfill(9), text)


def _tally(names: Iterable[str]) -> str:
    return ", ".join(f"{name} ({count})" for name, count in sorted(Counter(names).items()))


def _number(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
