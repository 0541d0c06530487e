"""What `saferetry seek` tells the operator before it asks."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from saferetry._tools.cli import output
from saferetry._tools.cli.consequences import has_timers, outgoing_effects, repeated_effects
from saferetry._worker.consumer.offsets.refusal import NO_KEYS
from saferetry._worker.consumer.offsets.store import Document
from saferetry._worker.registry import Registry

if TYPE_CHECKING:
    from saferetry._worker.consumer.admin.seek import Position

_EPOCH = datetime.fromtimestamp(0, UTC)


def note_refusals(positions: Iterable[Position]) -> None:
    """Say why workers refuse to use a stored offset."""
    for store in (position.store for position in positions):
        if store.refusal is not None:
            output.note(f"{store.refusal.finding(str(store), store.next_offset)}.")


def note_other_clusters(positions: Iterable[Position]) -> None:
    """Say how far the app has got on other clusters, for partitions that must continue from there.

    A mirror has other offsets, but keeps the timestamps.
    """
    for position in positions:
        if not position.is_comparable:
            for document in position.elsewhere:
                output.note(f"{position.store} {_progress_in(document)}")


def note_later_commits(positions: Iterable[Position]) -> None:
    """Say where a worker would not start at the stored offset."""
    for position in positions:
        if position.start != position.next:
            output.note(
                f"Another consumer or a tool has moved the group's offset of {position.store} to "
                f"{position.start}. A worker that starts goes on from there, so the messages "
                "before it may have been processed."
            )


def note_missing_offsets(positions: Sequence[Position], database: str) -> None:
    """Say if the app has consumed a topic, but this database knows none of its partitions."""
    has_none = all(position.store.next_offset is None for position in positions)
    if has_none and any(position.is_committed_own for position in positions):
        store = positions[0].store
        output.note(
            f"The database {database!r} has no offset of {store.topic!r}, although Kafka shows "
            f"that {store.app!r} has consumed it. Unless the offsets were lost, check the URI: a "
            "seek has no effect on workers that use another database."
        )


def explain_seek(targets: Mapping[Position, int], registry: Registry | None) -> str:
    """Print what moving to these offsets sets off, and return the question to ask."""
    distances = [
        target - (position.start or 0)
        for position, target in targets.items()
        if position.is_comparable
    ]
    reprocessed = sum(-distance for distance in distances if distance < 0)
    skipped = sum(distance for distance in distances if distance > 0)
    first = next(iter(targets))
    is_keyed = has_keys(first.store.topic, registry)
    if reprocessed:
        explain_safe_replay()
    if distances:
        fate = "delivered again" if is_keyed else "reprocessed"
        output.say(f"About {reprocessed} messages will be {fate} and {skipped} skipped.")
    if skipped:
        output.say(
            "Skipped messages get no dead letters. To keep them, use `saferetry skip`. Otherwise "
            f"their {outgoing_effects(registry)} never go out."
        )
    if unknown := {each: target for each, target in targets.items() if not each.is_comparable}:
        _explain_new_start(unknown, registry)
    if reprocessed:
        if is_keyed or registry is None:  # without a registry, any topic may have keys
            _explain_keys("The topic has `key=`, so" if is_keyed else "If the topic has `key=`,")
        explain_rewind(targets, registry)
    for cluster in sorted(first.topic_offsets.other_clusters):
        output.say(
            f"The app will stop consuming {first.store.topic!r} on the Kafka cluster {cluster}."
        )
    if reprocessed and is_keyed:
        return "Without --forget-keys, no message whose key is used is reprocessed. Rewind anyway?"
    if reprocessed:
        return f"Reprocess them, and repeat their {outgoing_effects(registry)}?"
    return "Continue?"


def _explain_new_start(targets: Mapping[Position, int], registry: Registry | None) -> None:
    count = sum(max(0, position.end - target) for position, target in targets.items())
    output.say(
        f"No offset tells which messages of {', '.join(str(each.store) for each in targets)} have "
        f"been processed. Those before the target never will be, and about {count} from there on "
        "will. Any that the app has processed before, on another cluster or under another name, "
        f"will write again and repeat their {outgoing_effects(registry)}."
    )


def has_keys(topic: str, registry: Registry | None) -> bool:
    """Return whether a topic is known to have `key=`."""
    topics = [] if registry is None else registry.topics
    return any(each.name == topic and each.keys is not None for each in topics)


def _explain_keys(condition: str) -> None:
    output.say(
        f"{condition} a worker skips each message whose key still has a record, and applies only "
        "the others. That is right after a failover or a mistaken seek forwards. To repair what "
        "the messages have done, use --forget-keys, at first with --dry-run."
    )


def explain_safe_replay() -> None:
    """Print the test that comes before any undoing."""
    output.say(
        "A replay reads today's data. If the handler reads anything that may have changed since, "
        "such as a plan or the clock, or if other code has acted on its writes, a replay repairs "
        'nothing. Then undo nothing, and follow "Correct the difference" in the manual.'
    )


def explain_rewind(targets: Mapping[Position, int], registry: Registry | None) -> None:
    """Print what any rewind repeats, and what it does not."""
    output.say(repeated_effects(registry))
    if registry is None or has_timers(registry):
        output.say(
            "Any timers that those messages have set stay, and fire beside the new ones. Before "
            "you undo any writes, find them with `saferetry calls list --scheduled`, and the "
            "parked ones without that option, and pass their IDs to `saferetry calls discard`. "
            "That includes timers with `key=`, which can fire before the replay replaces them. The "
            "replay also moves and cancels those again, even if other code has set or cancelled "
            "them since. Keep the timers of an @app.once call that will not run again."
        )
    output.say(
        "Messages that have failed are delivered again too, even if you have redriven or discarded "
        "them. One that fails again gets a new call of on_failure, or a new dead letter, which is "
        "waiting unless you have discarded the message."
    )
    # Even an app without such functions may call those of another app.
    functions = "an @app.once function"
    if registry is not None:
        names = registry.handlers.keys() - {topic.handler.name for topic in registry.topics}
        functions += f" ({', '.join(sorted(names))})" if names else ""
    # For a part of a topic, a new name would also let the duplicates of earlier messages pass.
    has_all_partitions = len(targets) == next(iter(targets)).store.partition_count
    remedy = (
        "give it a new `name=`. It then runs again for every key, whoever calls it"
        if has_all_partitions and set(targets.values()) == {0}
        else "forget the keys of those calls with `saferetry records forget`"
    )
    output.say(
        f"Earlier writes are not undone. If the handler calls {functions}, that call writes "
        "nothing and sends nothing while its key has a record. If it must run again, first undo "
        f"its writes and {remedy}."
    )


def _progress_in(document: Document) -> str:
    offset = document["next"]
    text = f"was processed up to offset {offset} on the Kafka cluster {document['cluster']}."
    last = document.get("last", {})
    if last.get("next") == offset and (time := _exact_time(last["timestamp"])):
        text += f" The last processed message has the time {time}."
    if document.get("dead", offset) < offset:
        text += f" The message at offset {document['dead']} there has failed, and its dead letter "
        text += "may be unsent until the app returns."
    if document.get("refused", {}).get("fence", {}).get("name", NO_KEYS) != NO_KEYS:
        text += " A repair there is unfinished, so the keys that it has not forgotten yet would "
        text += "skip their messages here. If that cluster still answers, first finish it there."
    return text


def _exact_time(milliseconds: int) -> str | None:
    """Return a message's timestamp as `--from` takes it, or None if it has no usable one."""
    try:
        time = _EPOCH + timedelta(milliseconds=milliseconds)
    except OverflowError:  # a producer that counts in nanoseconds
        return None
    return None if milliseconds < 0 else time.isoformat(timespec="milliseconds")
