"""`saferetry records`: was this key processed, and letting it run again."""

import datetime as dt
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched
from typing import Annotated

import typer
from bson import json_util

from saferetry._base.validation import require
from saferetry._tools.cli import output, progress
from saferetry._tools.cli.consequences import repeated_effects
from saferetry._tools.cli.options import AppReference, Uri, Yes, confirm, load_app
from saferetry._tools.inspection.records import Answer, RecordFinder, StoredRecord
from saferetry._worker.registry import Registry, registry_of
from saferetry._worker.runtime.blocking import StepRunner, step_runner_for

_LABEL_WIDTH = 7
_MAX_RESULT_LENGTH = 500
_KEYS_PER_COMMAND = 200
_LOOKING_UP = "Looking up keys"

HandlerName = Annotated[
    str, typer.Argument(metavar="HANDLER", help="The function's name or `name=`, or Class.method.")
]
Keys = Annotated[
    list[str],
    typer.Argument(
        metavar="KEY",
        help="Idempotency keys. Give a composite key as its parts or as a JSON array, a Kafka "
        "message as topic/partition/offset, and bytes that are not UTF-8 as hex.",
    ),
]

app = typer.Typer(no_args_is_help=True, help="Show or forget idempotency records.")


@app.command()
def show(
    reference: AppReference,
    handler: HandlerName,
    keys: Keys,
    *,
    uri: Uri = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one object per key.")] = False,
) -> None:
    """Show whether the calls with these keys have completed, when, and with what result.

    A key's state is `completed` if it has a record, or `unknown` if the database cannot tell. A
    topic's message may also be `pending`, `failed`, `redriven` or `passed`. The last means only
    that the consumer is beyond it: it may have gone to `on_failure`, or a seek may have dropped it.
    """
    finder, run_steps, _ = _open(reference, uri, handler)
    keys = run_steps(finder.keys_in(keys))
    look_up = partial(_look_up, finder, run_steps, keys)
    answers = progress.while_finding(_LOOKING_UP, look_up, len(keys))
    if as_json:
        for answer in answers:
            output.print_json(_as_json(answer))
    else:
        _print(answers)


@app.command()
def forget(
    reference: AppReference, handler: HandlerName, keys: Keys, *, uri: Uri = None, yes: Yes = False
) -> None:
    """Delete the records of these keys, so that their next calls run again. No write is undone."""
    finder, run_steps, registry = _open(reference, uri, handler)
    keys = run_steps(finder.keys_in(keys))
    with progress.counting(_LOOKING_UP, len(keys)) as advance:
        answers = list(_look_up(finder, run_steps, keys, advance))
    records = [record for answer in answers for record in (*answer.records, *answer.declined)]
    require(
        records or not finder.keeps_only_offsets,
        f"{handler} keeps offsets, and has no record of these keys: to process messages again, "
        "use `saferetry seek`",
    )
    _print(answers)
    output.say()
    if not records:
        output.say("There is no record to forget.")
        return

    output.say(
        f"Records to delete: {len(records)}. The next call with each key will run again. Earlier "
        "writes are not undone, and the handlers that it calls keep their own records."
    )
    output.say(repeated_effects(registry))
    confirm("Continue?", yes=yes)
    deleted = progress.in_batches(
        "Deleting records",
        records,
        _KEYS_PER_COMMAND,
        lambda batch: run_steps(finder.delete(batch)),
    )
    output.say(f"Records deleted: {deleted}.")
    if deleted < len(records):
        output.say("The others had been deleted or replaced in the meantime.")


def _open(
    reference: str, uri: str | None, handler: str
) -> tuple[RecordFinder, StepRunner, Registry]:
    application = load_app(reference, uri)
    registry = registry_of(application)
    finder = RecordFinder(application.name, registry, handler)
    return finder, step_runner_for(application.client), registry


def _look_up(
    finder: RecordFinder, run_steps: StepRunner, keys: Sequence[str], advance: Callable[[int], None]
) -> Iterator[Answer]:
    for batch in batched(keys, _KEYS_PER_COMMAND, strict=False):
        yield from run_steps(finder.look_up(batch))
        advance(len(batch))


def _print(answers: Iterable[Answer]) -> None:
    for index, answer in enumerate(answers):
        if index:
            output.say()
        output.fields({"key": answer.key, "state": answer.state}, label_width=_LABEL_WIDTH)
        for record in answer.records:
            output.fields(_fields_of(record, answer), label_width=_LABEL_WIDTH)
        for remark in answer.remarks:
            output.fields({"note": remark}, label_width=_LABEL_WIDTH)


def _fields_of(record: StoredRecord, answer: Answer) -> dict[str, object]:
    fields: dict[str, object] = {"handler": record.handler}
    if record.key != answer.key:
        fields["stored"] = record.key
    fields["called"] = _time(record.created) or "unknown: releases 0.2 and 0.3 did not store it"
    fields["expires"] = _time(record.expires) or "never"
    if record.origin is not None:
        fields["message"] = record.origin
    if "result" in record.document:
        result = json_util.dumps(record.document["result"], ensure_ascii=False)
        is_long = len(result) > _MAX_RESULT_LENGTH
        fields["result"] = result[:_MAX_RESULT_LENGTH] + ("... (see --json)" if is_long else "")
    return fields


def _as_json(answer: Answer) -> dict[str, object]:
    records = [
        {
            "handler": record.handler,
            "key": record.key,
            "called": _time(record.created),
            "expires": _time(record.expires),
            "message": record.origin,
            "result": json.loads(json_util.dumps(record.document.get("result"))),
        }
        for record in answer.records
    ]
    return {"key": answer.key, "state": answer.state, "records": records, "notes": answer.remarks}


def _time(time: dt.datetime | None) -> str | None:
    return None if time is None else time.isoformat(timespec="seconds")
