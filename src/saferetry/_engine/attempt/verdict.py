"""Decides what follows an unsuccessful attempt, for top-level calls, nested calls and messages."""

from enum import Enum, auto

from saferetry._base.blame import is_made_of, is_programs_fault
from saferetry._base.error_codes import classify, infrastructure_cause, is_unsupported_by_server
from saferetry._base.tracebacks import chain_of
from saferetry._engine.attempt.model import Failed, Retry, Unavailable
from saferetry._frameworks.schema_registry import Trouble, registry_fault


class Verdict(Enum):
    """What to do about the error of an attempt.

    Attributes:
        RETRY: the handler has asked for another attempt, with `retry_on`.
        FAIL: the handler or its input is at fault. The error goes to `on_failure` or a dead letter,
            and is raised if there is neither.
        POSTPONE: the cause is elsewhere, and may pass. A partition pauses; a call raises the error.
        BLOCK: the cause is elsewhere and needs an operator, but other input may not meet it, as
            with a missing privilege. A partition waits; a call raises the error.
        RAISE: the program itself is wrong, as after a refusal of saferetry's that any input would
            meet. Or it is being interrupted.
    """

    RETRY = auto()
    FAIL = auto()
    POSTPONE = auto()
    BLOCK = auto()
    RAISE = auto()


# What a registry says about one subject or schema is the fault of the message that led to it.
_REGISTRY_VERDICTS = {
    Trouble.OUTAGE: Verdict.POSTPONE,
    Trouble.WRONG_URL: Verdict.BLOCK,
    Trouble.REJECTED_LOGIN: Verdict.RAISE,
}


def is_listed(error: BaseException, retry_on: tuple[type[BaseException], ...]) -> bool:
    """Return whether `retry_on` names an error, or one that a task group has collected in it.

    An error's cause does not count. A task group only collects errors, whereas a handler that wraps
    an error in another has chosen a different meaning for it.
    """
    members = error.exceptions if isinstance(error, ExceptionGroup) else ()
    return isinstance(error, retry_on) or any(is_listed(each, retry_on) for each in members)


def decide(
    outcome: Retry | Unavailable | Failed,
    retry_on: tuple[type[BaseException], ...] = (),
    *,
    has_time: bool = True,
    stall_ended_by: type[BaseException] | None = None,
    callers_error: BaseException | None = None,
) -> Verdict:
    """Return the verdict on an attempt, once saferetry's own retries have ended.

    Args:
        outcome: how the attempt has ended.
        retry_on: the handler's option.
        has_time: whether `retry_on` may still cause an attempt.
        stall_ended_by: what has interrupted a long wait for MongoDB, if that excuses the call.
        callers_error: what the handler's caller was handling, which is no cause of this error.
    """
    error = outcome.error
    if has_time and is_listed(error, retry_on):
        return Verdict.RETRY
    if isinstance(outcome, Retry):
        return Verdict.POSTPONE
    if (cause := infrastructure_cause(error, unrelated=callers_error)) is not None:
        may_pass = classify(cause, has_authenticated=True).may_pass
        return Verdict.POSTPONE if may_pass else Verdict.BLOCK
    if not isinstance(error, Exception) or is_programs_fault(error, unrelated=callers_error):
        return Verdict.RAISE
    if stall_ended_by and is_made_of(error, stall_ended_by, unrelated=callers_error):
        return Verdict.POSTPONE
    if any(map(is_unsupported_by_server, chain_of(error, unrelated=callers_error))):
        return Verdict.BLOCK
    fault = registry_fault(error, unrelated=callers_error)
    if fault is not None and fault.trouble in _REGISTRY_VERDICTS:
        return _REGISTRY_VERDICTS[fault.trouble]
    return Verdict.FAIL if isinstance(outcome, Failed) else Verdict.BLOCK
