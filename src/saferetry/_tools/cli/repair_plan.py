"""What `saferetry seek` tells the operator of a repair: the messages to undo, and the plan."""

from typing import TYPE_CHECKING

from saferetry._tools.cli import output
from saferetry._tools.cli.consequences import outgoing_effects
from saferetry._tools.cli.seek_plan import explain_rewind, explain_safe_replay, explain_seek
from saferetry._worker.registry import Registry

if TYPE_CHECKING:
    from saferetry._worker.consumer.admin.repair import Plan
    from saferetry._worker.consumer.admin.used_keys import KeyCounts, UsedKeys


def list_messages(keys: UsedKeys) -> None:
    """Print the position and the key of each message that has taken effect."""
    if keys.counts.found:
        output.say("These messages have taken effect, under these keys:")
    for each in keys:
        remark = "  (with a corrected value)" if each.is_corrected else ""
        output.verbatim(f"{each.origin}  {output.escape(each.key)}{remark}", indent=2)


def list_messages_as_json(keys: UsedKeys) -> None:
    """Print the same with one object on each line."""
    for each in keys:
        output.print_json(
            {
                "origin": str(each.origin),
                "partition": each.origin.partition,
                "offset": each.origin.offset,
                "key": each.key,
                "used": each.used_at.isoformat(timespec="seconds"),
                "corrected": each.is_corrected,
            }
        )


def note_code(code: str) -> None:
    """Print the option with which the rewind checks that a dry run is still true."""
    output.note(
        "When you have undone the writes, rewind with this option in place of --dry-run and "
        "--json. It moves no partition forward:"
    )
    output.verbatim(f"--undone {code}", indent=2, err=True)


def explain_outdated_code(plan: Plan) -> str:
    """Return the error for a code that does not fit. Its advice must never undo a write twice."""
    finding = "nothing was changed: the dry run with that code is no longer true. "
    if any(position.store.seeks for position in plan.starts):
        finding += (
            "If this command has succeeded before, the repair is finished: do not repeat it. "
            "Otherwise a"
        )
    else:
        finding += "A"
    return (
        f"{finding} worker, a redrive or a seek has run since, or the range is another one now. "
        "Repeat the dry run with the same --partition and the same offset or fixed time. Only for "
        "the messages that it adds, discard the timers and undo the writes. Restore the writes and "
        "timers of any that Kafka has deleted, and pass the new code"
    )


def explain_repair(plan: Plan, counts: KeyCounts, registry: Registry | None) -> str:
    """Print which keys a repair forgets and which stay, and return the question to ask."""
    if plan.is_begun:
        left = f"Keys left to forget: {counts.found}. " if plan.has_keys else ""
        output.say(
            f"This finishes an interrupted repair. {left}The partitions are rewound already, so do "
            "not undo any writes a second time."
        )
        return "Finish the repair?"
    if not plan.has_keys:
        return explain_seek(plan.targets, registry)
    explain_safe_replay()
    output.say(
        f"Keys to forget: {counts.found}. Their messages, which --dry-run lists, will take effect "
        "again, so undo their writes first."
    )
    if counts.messages_without_record:
        output.say(
            f"Other messages in the range: {counts.messages_without_record}. They are duplicates "
            "or dead letters, with nothing to undo, unless keys have expired or were not stored "
            f"under the name {plan.name!r}. Their messages would take effect again too."
        )
    _explain_kept_keys(plan.name, counts)
    explain_rewind(plan.targets, registry)
    question = f"Forget these keys, and repeat their {outgoing_effects(registry)}?"
    if _repeats_a_seek(plan):
        output.say(
            "The latest seek had the same target, and workers have run since. If that was this "
            "repair, it is finished, and repeating it applies the messages twice."
        )
        return f"This rewinds again. {question}"
    return question


def _explain_kept_keys(name: str, counts: KeyCounts) -> None:
    if counts.last_outside is not None:
        output.say(
            f"Keys that stay because their messages lie outside the range: {counts.outside}. The "
            f"last was used at {counts.last_outside:%Y-%m-%d %H:%M:%S} UTC. If the bad release has "
            "used some, as after a lag or a redrive, widen the range."
        )
    if counts.without_message:
        output.say(
            f"Keys that stay because Kafka no longer has their messages: {counts.without_message}. "
            "Nothing would repeat their writes, so do not undo those."
        )
    if counts.of_other_partitions:
        output.say(
            f"Keys that stay because other partitions have used them: {counts.of_other_partitions}."
            " Repair each of those separately, if it needs it and you have not done so yet."
        )
    if counts.of_other_topics:
        output.say(
            f"Keys that stay because another topic has used them: {counts.of_other_topics}. Repair "
            "that topic separately, if it needs it."
        )
    if counts.of_functions:
        output.say(
            f"Keys that stay because an @app.once function has used them: {counts.of_functions}. "
            "Their records name no message, and their messages are skipped. Keep their writes, or "
            f"undo them and run `saferetry records forget MODULE:APP {name} KEY...` for those keys."
        )


def _repeats_a_seek(plan: Plan) -> bool:
    return any(
        position.store.seeks[-1:] == [target] and target < position.store.loaded_position.offset
        for position, target in plan.targets.items()
    )
