"""Judges what `may_have_been_applied` has said about the errors of a cell."""

from collections import Counter

from saferetry.errors import may_have_been_applied
from tests.suites.never_worse.operations import OPERATIONS


def runs_applications_code(cell):
    """Whether the call is a handler or has a callback, so that it can never have proof."""
    return cell.caller == "handler" or cell.operation == "with_transaction"


def wrong_answers(cell, outcome):
    """Describe each answer that is unsafe, or that disagrees with the error's note.

    The data is compared only at the end, because a look between two calls would delay the second.
    For each single call, the proxy tells whether a write can have reached the server.
    """
    is_write = OPERATIONS[cell.operation].is_write
    answers = list(map(may_have_been_applied, outcome.errors))
    for error, answer, has_sent in zip(outcome.errors, answers, outcome.has_sent, strict=True):
        notes = " ".join(getattr(error, "__notes__", ()))
        if answer and "so nothing was sent" in notes:
            yield "may have been applied, but has the note that nothing was sent"
        if not answer and "effect" in notes:
            yield "cannot have been applied, but has a note on its effect"
        if not answer and is_write and has_sent:
            yield "cannot have been applied, but has sent its write"
        if not answer and runs_applications_code(cell):
            yield "claims to know what the application's code has done"
        has_later_fetches = cell.operation == "find"
        if answer and not (is_write or has_later_fetches or runs_applications_code(cell)):
            yield "may have been applied, but only reads"
    if outcome.result is None and not any(answers) and outcome.documents != outcome.initial:
        yield "cannot have been applied, but has changed the data"


def count_answers(outcomes):
    counts = Counter(may_have_been_applied(error) for each in outcomes for error in each.errors)
    return f"may_have_been_applied: {counts[False]} False, {counts[True]} True"
