"""`saferetry calls`: which after-commit calls are parked or repeated, and what becomes of them."""

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Annotated

import typer
from bson import json_util

from saferetry._base.validation import require
from saferetry._error_details import VARIABLE as DETAILS_VARIABLE
from saferetry._tools.cli import output, progress
from saferetry._tools.cli.call_selection import CallSelection
from saferetry._tools.cli.options import AppReference, Uri, Yes, confirm
from saferetry._worker.outbox.calls import parked
from saferetry._worker.outbox.calls.parked import ParkedCall

_MAX_ARGUMENTS_LENGTH = 500
_CALLS_PER_COMMAND = 1_000
_NO_ERROR = "no attempt has ended: it killed its process, or outlived its lease"
_ABOUT_REPEATED = (
    "These are not parked, and may be running. A call is repeated after an error, or after its "
    "worker has ended for any reason. If one keeps killing the worker, pass its ID to "
    "`saferetry calls discard`."
)
_ABOUT_LIMIT = (
    f"There may be more, because only {parked.MAX_REPEATED} are shown for each function. To see "
    'another, give its ID, which the worker logs with "failed with" or "begins attempt".'
)

Ids = Annotated[
    list[str] | None,
    typer.Argument(metavar="ID", help="Only these calls.", show_default=False),
]
Function = Annotated[
    str | None,
    typer.Option(
        "--function",
        metavar="NAME",
        help="Only this function's calls. A timer's name may lack its prefix `timer:`.",
    ),
]
All = Annotated[bool, typer.Option("--all", help="All such calls of the app.")]
Unknown = Annotated[
    bool,
    typer.Option(
        "--unknown", help="The calls of functions that the app lacks, whether parked or waiting."
    ),
]
Scheduled = Annotated[
    bool, typer.Option("--scheduled", help="Instead, the timers that have yet to fire.")
]
Key = Annotated[
    list[str] | None,
    typer.Option(
        "--key",
        metavar="KEY",
        help="Instead, the timers with this key, even parked ones. For a tuple, give its first "
        "part, or repeat the option for further parts.",
        show_default=False,
    ),
]
Owner = Annotated[
    str | None,
    typer.Option("--app", metavar="NAME", help="The calls of this app, such as a former name."),
]

app = typer.Typer(
    no_args_is_help=True, help="List or discard after-commit calls, or retry the parked ones."
)


@app.command("list")
def list_calls(
    reference: AppReference,
    ids: Ids = None,
    *,
    function: Function = None,
    unknown: Unknown = False,
    owner: Owner = None,
    scheduled: Scheduled = False,
    key: Key = None,
    uri: Uri = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one object per call.")] = False,
) -> None:
    """Show the parked calls, with their arguments and their latest error.

    Calls that have failed, are postponed or have begun a second attempt, but are not parked, are
    shown apart, as repeated calls. With --json, such a call is printed only if you give its ID. An
    ID also finds a scheduled timer.
    """
    require(not (key and (ids or unknown)), "--key takes neither IDs nor --unknown")
    only_timers = scheduled or bool(key)
    selection = CallSelection(
        reference, uri, ids, function, unknown=unknown, owner=owner, scheduled=only_timers
    )
    if key:
        matches = [each for each in selection.with_key(key) if not (scheduled and each.parked)]
        _list_timers(matches, "matching", as_json=as_json)
        return
    if scheduled:
        _list_timers(selection.scheduled(with_arguments=True), "scheduled", as_json=as_json)
        return
    # A script may count the objects as parked calls, or pass their IDs to `discard`.
    calls = selection.find(with_arguments=True, with_waiting=bool(ids) or not as_json)
    if as_json:
        for call in calls:
            output.print_json(_as_json(call))
        return
    if repeated := [call for call in calls if call.is_repeated]:
        _print_calls(repeated, "repeated")
        if not ids and parked.MAX_REPEATED in Counter(call.function for call in repeated).values():
            output.say(_ABOUT_LIMIT)
        output.say(_ABOUT_REPEATED)
        output.say()
    if timers := [call for call in calls if selection.adjective_of(call) == "scheduled"]:
        _print_calls(timers, "scheduled")
        output.say()
    others = [call for call in calls if selection.adjective_of(call) == selection.adjective]
    _print_calls(others, selection.adjective)
    if any(call.error and not call.reason for call in calls):
        output.note(f"With {DETAILS_VARIABLE}=true, workers also store the text of an error.")


def _list_timers(timers: Iterable[ParkedCall], adjective: str, *, as_json: bool) -> None:
    if as_json:
        for timer in timers:
            output.print_json(_as_json(timer))
    else:
        _print_calls(timers, adjective)


@app.command()
def retry(
    reference: AppReference,
    ids: Ids = None,
    *,
    function: Function = None,
    every: All = False,
    uri: Uri = None,
    yes: Yes = False,
) -> None:
    """Release parked calls, so that the app's workers try them again.

    The exit status is 1 if an ID names no parked call. The other calls are still released.
    """
    _require_choice(ids, function, every=every)
    selection = CallSelection(reference, uri, ids, function)
    calls = selection.announce("retry")
    selection.require_each_id(
        _release(selection, calls, yes=yes) if calls else 0,
        "Only a parked call can be retried. Workers retry a waiting call by themselves, and "
        "remove one that has succeeded.",
    )


def _release(selection: CallSelection, calls: Sequence[ParkedCall], *, yes: bool) -> int:
    if not all(call.is_timer for call in calls):
        output.say(
            "The app's workers will run them with their idempotency keys. An earlier attempt may "
            "have taken effect, and the other service may have forgotten its key by now."
        )
    if any(call.is_timer for call in calls):
        output.say("The timers will fire at once. None of their earlier attempts has committed.")
    for name in sorted({call.function for call in calls} - selection.functions):
        output.say(f"This app has no function {name}: its calls will wait for one that has.")
    confirm("Continue?", yes=yes)
    count = progress.in_batches(
        "Releasing calls",
        calls,
        _CALLS_PER_COMMAND,
        lambda batch: selection.run_steps(parked.release(selection.store, batch)),
    )
    _conclude("released", count, calls)
    return count


@app.command()
def discard(
    reference: AppReference,
    ids: Ids = None,
    *,
    function: Function = None,
    every: All = False,
    unknown: Unknown = False,
    owner: Owner = None,
    scheduled: Scheduled = False,
    uri: Uri = None,
    yes: Yes = False,
) -> None:
    """Delete parked calls or scheduled timers, so that they never run.

    An ID may also name a scheduled timer, or a repeated call, such as one that keeps killing its
    worker.

    The exit status is 1 if an ID names no such call. The other calls are still deleted.
    """
    _require_choice(ids, function, every=every)
    selection = CallSelection(
        reference, uri, ids, function, unknown=unknown, owner=owner, scheduled=scheduled
    )
    calls = selection.announce("discard", with_waiting=bool(ids))
    selection.require_each_id(
        _discard(selection, calls, yes=yes) if calls else 0,
        "A call that was not discarded may still run, or may have run already.",
    )


def _discard(selection: CallSelection, calls: Sequence[ParkedCall], *, yes: bool) -> int:
    _warn_of_discard(calls, are_unknown=selection.adjective == "unknown")
    confirm("Continue?", yes=yes)
    count = progress.in_batches(
        "Discarding calls",
        calls,
        _CALLS_PER_COMMAND,
        lambda batch: selection.run_steps(parked.discard(selection.store, batch)),
    )
    _conclude("discarded", count, calls)
    return count


def _require_choice(ids: Sequence[str] | None, function: str | None, *, every: bool) -> None:
    require(ids or function is not None or every, "name the calls: give IDs, --function or --all")
    require(not (ids and every), "give either IDs or --all")


def _warn_of_discard(calls: Sequence[ParkedCall], *, are_unknown: bool) -> None:
    if any(call.is_repeated and not call.is_timer for call in calls):
        output.say(
            "A repeated call may be running now, and may be healthy. Discarding it does not stop "
            "an attempt that has begun, and any attempt may have taken effect."
        )
        consequence = "No further attempt will begin, and the handlers remain complete."
    elif all(call.is_timer for call in calls):
        consequence = "These timers will never fire."
    else:
        consequence = "They will never run, and their handlers remain complete."
    if are_unknown and any(call.parked is None for call in calls):
        output.say(
            "Some are not parked: a worker of another release may still be able to run them."
        )
    if any(call.is_timer for call in calls):
        consequence += " A timer that sets itself again ends here."
    output.say(
        f"{consequence} This cannot be undone; `saferetry calls list --json` with the same "
        "selection prints a copy."
    )


def _conclude(outcome: str, count: int, calls: Sequence[ParkedCall]) -> None:
    output.say(f"Calls {outcome}: {count:,}.")
    if count < len(calls):
        output.say("The others had been released, claimed, removed or completed in the meantime.")


def _print_calls(calls: Iterable[ParkedCall], adjective: str) -> None:
    count = 0
    for call in calls:
        output.fields(_fields_of(call))
        output.say()
        count += 1
    output.say(f"{adjective.title()} calls: {count:,}.")


def _fields_of(call: ParkedCall) -> dict[str, object]:
    values = [_dumps(value) for value in call.arguments["args"]]
    values += [f"{name}={_dumps(value)}" for name, value in call.arguments["kwargs"].items()]
    arguments = ", ".join(values)
    if len(arguments) > _MAX_ARGUMENTS_LENGTH:
        arguments = arguments[:_MAX_ARGUMENTS_LENGTH] + "... (see --json)"
    return {
        "id": call.id,
        "call": f"{call.function}({arguments})",
        **({} if call.key is None else {"key": call.key}),
        "recorded": call.recorded.isoformat(timespec="seconds"),
        "parked": call.parked and call.parked.isoformat(timespec="seconds"),
        "due": call.due and call.due.isoformat(timespec="seconds"),
        "attempts": call.attempts,
        "error": ": ".join(filter(None, (call.error, call.reason))) or (call.parked and _NO_ERROR),
    }


def _as_json(call: ParkedCall) -> dict[str, object]:
    return {
        "id": call.id,
        "function": call.function,
        **({} if call.key is None else {"key": call.key}),
        **json.loads(_dumps(call.arguments)),
        "recorded": call.recorded.isoformat(timespec="seconds"),
        "parked": call.parked and call.parked.isoformat(timespec="seconds"),
        "due": call.due and call.due.isoformat(timespec="seconds"),
        "attempts": call.attempts,
        "error": call.error,
        "reason": call.reason,
    }


def _dumps(value: object) -> str:
    return json_util.dumps(value, ensure_ascii=False)
