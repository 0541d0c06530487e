"""The commands that move an app's Kafka offsets: `saferetry seek` and `saferetry skip`."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, redirect_stdout
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any

import typer
from pymongo.errors import ConfigurationError as PyMongoConfigurationError
from pymongo.errors import PyMongoError

from saferetry._base.validation import extra, require
from saferetry._client.driver.types import AnyClient
from saferetry._tools.cli import output, progress
from saferetry._tools.cli.consequences import outgoing_effects
from saferetry._tools.cli.dead_letters import format_time
from saferetry._tools.cli.options import (
    URI_VARIABLE,
    AppReference,
    Kafka,
    Uri,
    Yes,
    confirm,
    is_age,
    load_app,
    load_kafka_config,
    parse_time,
)
from saferetry._tools.cli.repair_plan import (
    explain_outdated_code,
    explain_repair,
    list_messages,
    list_messages_as_json,
    note_code,
)
from saferetry._tools.cli.seek_plan import (
    explain_seek,
    has_keys,
    note_later_commits,
    note_missing_offsets,
    note_other_clusters,
    note_refusals,
)
from saferetry._worker.consumer.offsets.refusal import NO_KEYS
from saferetry._worker.consumer.offsets.store import offsets_collection, progress_of
from saferetry._worker.kafka.messages import offset_of
from saferetry._worker.registry import Registry, registry_of
from saferetry.client import MongoClient
from saferetry.errors import ConfigurationError

if TYPE_CHECKING:
    from saferetry._worker.consumer.admin.repair import Plan
    from saferetry._worker.consumer.admin.seek import Outcome, Position
    from saferetry._worker.consumer.admin.skip import Skipper
    from saferetry._worker.consumer.topic import Topic

_PREVIEW_LENGTH = 10
_NAMED_OFFSETS = ("earliest", "latest", "committed")

_TopicName = Annotated[str, typer.Argument(metavar="TOPIC", help="The Kafka topic.")]


@dataclass(frozen=True, slots=True)
class _Subject:
    """The app whose offsets are moved. It has no `registry` if only its name was given."""

    name: str
    client: AnyClient
    database: str
    registry: Registry | None = None


def seek(
    name: Annotated[
        str, typer.Argument(metavar="MODULE:APP", help="Your App, or only its name with --uri.")
    ],
    topic: _TopicName,
    *,
    uri: Uri = None,
    kafka: Kafka = None,
    start: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="WHERE",
            help="An offset, earliest, latest, committed (the group's offset in Kafka), "
            "an ISO 8601 time (by default in UTC), or an age such as 45s, 30m, 1h, 7d or 2w.",
        ),
    ] = "",
    partition: Annotated[
        int | None, typer.Option(help="Limit the command to this partition.")
    ] = None,
    forget_keys: Annotated[
        bool,
        typer.Option(
            "--forget-keys",
            help="For a topic with key=: also forget the keys that were first used from there on, "
            "so that their messages take effect again. Without --from, finish such a repair if it "
            "was interrupted.",
        ),
    ] = False,
    undone: Annotated[
        str | None,
        typer.Option(
            metavar="CODE",
            help="The code of the dry run whose messages you have undone. Refuse unless the same "
            "messages would take effect again, and move no partition forward.",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Change nothing. With --forget-keys, list the messages whose writes to undo.",
        ),
    ] = False,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print that list with one object per message.")
    ] = False,
    yes: Yes = False,
) -> None:
    """Move an app's Kafka offsets, to reprocess messages or to drop them.

    Without options, only show the current offsets.

    Reprocessed messages write to MongoDB again; earlier writes are not undone.
    Their after-commit calls and published messages go out again.
    A running consumer seeks on its next message, or within a minute.
    """
    with extra("kafka"):
        from saferetry._worker.consumer.admin import seek as seeking  # noqa: PLC0415 - optional dependency

    require(not as_json or (forget_keys and dry_run), "--json needs --forget-keys and --dry-run")
    where = _parse_start(start, dry_run=dry_run)
    settings = load_kafka_config(kafka)
    with _open_subject(name, topic, uri) as app:
        known = list(seeking.positions(app.client, app.database, app.name, topic, settings))
        is_new = all(position.next is None for position in known)
        finding = (
            f"{app.name!r} has never consumed {topic!r} with the database {app.database!r} "
            "and this Kafka cluster"
        )
        require(app.registry or not is_new, f"{finding}: check the app's name, and the URI")
        selected = [each for each in known if partition in (None, each.store.partition)]
        require(selected, f"{topic!r} has no partition {partition}")
        if is_new:
            output.note(f"{finding}.")
        note_missing_offsets(known, app.database)
        note_refusals(selected)
        note_other_clusters(selected)
        note_later_commits(selected)
        targets = seeking.resolve_targets(selected, where, settings) if where else {}
        if forget_keys or undone is not None:
            plan = _plan_of_repair(app, known, targets, forget_keys=forget_keys)
            _repair(app, plan, settings, undone=undone, dry_run=dry_run, as_json=as_json, yes=yes)
            return
        if not targets:
            _print_positions(selected, {})
            return

        for position in known:
            if position.store.fence is not None:
                position.store.check_not_refused()
        _print_positions(selected, targets)
        question = explain_seek(targets, app.registry)
        if dry_run:
            _offer_repair_without_keys(app, targets, settings)
            return
        confirm(question, yes=yes)
        _print_outcome(targets, seeking.set_offsets(targets, app.name, settings))


def _parse_start(start: str, *, dry_run: bool) -> str | datetime:
    """Return the time that `--from` names, or else its text."""
    if not start or start.isdecimal() or start in _NAMED_OFFSETS:
        return start
    time = parse_time(start, "--from must be an offset, earliest, latest, committed or a time")
    if dry_run and is_age(start):
        output.note("An age means later messages each time. From now on, write instead:")
        output.verbatim(f"--from {time:%Y-%m-%dT%H:%M:%S.%f}", indent=2, err=True)
    return time


def _offer_repair_without_keys(
    app: _Subject, targets: Mapping[Position, int], kafka: Mapping[str, object]
) -> None:
    """Print the code for `--undone`, if that option can carry out a dry run's rewind."""
    from saferetry._worker.consumer.admin.repair import Plan, Repair  # noqa: PLC0415 - as in `seek`

    if app.registry is None or has_keys(next(iter(targets)).store.topic, app.registry):
        return
    rewound = [each for each, target in targets.items() if target < (each.start or 0)]
    # A repair goes by the stored offsets, and knows nothing of another consumer's messages.
    stored = [each for each in targets if each.store.next_offset is not None]
    is_own = all(each.start == each.store.next_offset for each in (*rewound, *stored))
    if not rewound or not is_own or any(each.store.refusal is not None for each in targets):
        return
    repair = Repair(app.client, app.database, Plan.new(NO_KEYS, targets), kafka, progress.counting)
    try:
        repair.check()
    except ConfigurationError as exc:  # the dry run goes on, because a plain seek needs no check
        output.note(f"Undo nothing yet, because --undone would end with this error: {exc}.")
    else:
        note_code(repair.code())


def _plan_of_repair(
    app: _Subject, known: Sequence[Position], starts: Mapping[Position, int], *, forget_keys: bool
) -> Plan:
    """Return the plan of the topic's unfinished repair, or else a new one."""
    from saferetry._worker.consumer.admin.repair import Plan  # noqa: PLC0415 - optional dependency

    topic = known[0].store.topic
    if (stored := Plan.stored_in(known)) is not None:
        require(
            not starts or stored.is_asked_by(starts),
            f"nothing was changed: a repair of {topic!r} with other targets is unfinished. To "
            "finish that one, leave out --from",
        )
        return stored
    require(
        starts,
        f"nothing was changed: no repair of {topic!r} is unfinished, and a new one needs --from",
    )
    if app.registry is None:
        option = "--forget-keys" if forget_keys else "--undone"
        raise ConfigurationError(
            f"{option} needs the topic's options: write MODULE:APP in place of the app's name"
        )
    if (keys := _topic_of(app.name, app.registry, topic).keys) is None:
        require(not forget_keys, f"{topic!r} has no key=, so leave out --forget-keys")
        return Plan.new(NO_KEYS, starts)
    require(
        forget_keys,
        f"nothing was changed: {topic!r} has key=, so workers would skip the messages that you "
        "have undone. Add --forget-keys",
    )
    return Plan.new(keys.name, starts)


def _repair(
    app: _Subject,
    plan: Plan,
    kafka: Mapping[str, object],
    *,
    undone: str | None,
    dry_run: bool,
    as_json: bool,
    yes: bool,
) -> None:
    from saferetry._worker.consumer.admin.repair import Repair  # noqa: PLC0415 - optional dependency

    repair = Repair(app.client, app.database, plan, kafka, progress.counting)
    repair.check()
    with repair.find_keys() as keys:
        # The command that began a repair has made this check, and its rewind has changed the code.
        if undone is not None and not plan.is_begun and undone != repair.code(keys):
            raise ConfigurationError(explain_outdated_code(plan))
        if dry_run:
            (list_messages_as_json if as_json else list_messages)(keys)
        with redirect_stdout(sys.stderr) if as_json else nullcontext():
            _print_positions(list(plan.starts), plan.targets)
            question = explain_repair(plan, keys.counts, app.registry)
        if dry_run:
            if not plan.is_begun:
                note_code(repair.code(keys))
            return
        confirm(question, yes=yes)
        try:
            outcome = repair.run(keys)
        except PyMongoError, KeyboardInterrupt:
            output.note("The repair may be unfinished. Repeat it before you start a worker.")
            raise
    if plan.has_keys:
        output.say(f"Keys forgotten: {keys.counts.found}.")
    _print_outcome(plan.targets, outcome)


def _print_outcome(targets: Mapping[Position, int], outcome: Outcome) -> None:
    for position, target in targets.items():
        if position in outcome.moved:
            output.say(f"{position.store} now continues at offset {target}.")
        else:
            output.say(f"{position.store} is unchanged: it has passed offset {target} by now.")
    if outcome.commit_error:
        output.note(
            f"Kafka has not taken the new offsets ({outcome.commit_error}), as is usual while "
            "the group has members. Workers commit them, but a plain consumer in the group "
            "would undo the move. Only if there is one, stop it and repeat the command."
        )


def skip(
    reference: AppReference,
    topic: _TopicName,
    *,
    partition: Annotated[int, typer.Option(help="The partition that is stuck.")],
    through: Annotated[
        int | None,
        typer.Option(metavar="OFFSET", min=0, help="The offset of the last message to skip."),
    ] = None,
    destination: Annotated[
        str | None,
        typer.Option("--dead-letter-topic", help="Use this topic instead of the handler's own."),
    ] = None,
    uri: Uri = None,
    kafka: Kafka = None,
    yes: Yes = False,
) -> None:
    """Send a partition's next messages to the dead letters, unprocessed.

    Without --through, only show the next messages.

    The command can be interrupted and repeated. Consumers can keep running, but stop them first
    if the handler has `transaction=False`, or a message may be both processed and skipped. Stop
    them too if it has no `dead_letters`, and pass `--dead-letter-topic` here and to the redrive.
    """
    with extra("kafka"):
        from saferetry._worker.consumer.admin.seek import positions  # noqa: PLC0415 - optional dependency
        from saferetry._worker.consumer.admin.skip import Skipper  # noqa: PLC0415 - optional dependency

    app = load_app(reference, uri)
    registry = registry_of(app)
    own = _topic_of(app.name, registry, topic).dead_letters
    destination = destination or own
    if destination is None:
        raise ConfigurationError(
            f"the handler of {topic!r} has no dead_letters, so skipped messages would be lost: "
            "name an existing topic with --dead-letter-topic"
        )
    settings = load_kafka_config(kafka)
    records = registry.records
    known = positions(records.client, records.database, app.name, topic, settings)
    selected = [each for each in known if each.store.partition == partition]
    require(selected, f"{topic!r} has no partition {partition}")
    note_later_commits(selected)
    store = selected[0].store
    skipper = Skipper(selected[0], records, settings, destination)
    if through is None:
        _print_upcoming(skipper, None)
        require(not yes, "nothing was skipped: name the last offset to skip with --through")
        output.note(f"{store} continues at offset {skipper.first}. To skip, add --through OFFSET.")
        return

    count = skipper.count(through)
    if count:
        _print_upcoming(skipper, through)
        output.say(
            f"{_messages(count)} of {store}, from offset {skipper.first} through {through}, "
            f"will go to {destination} without being processed. Their "
            f"{outgoing_effects(registry)} go out only if you redrive them. The topic's count of "
            "consecutive failures starts again from zero."
        )
    elif skipper.owes_letter(through):
        output.say(f"The unconfirmed letter of offset {store.pending_dead_letter} will be sent.")
    else:
        output.say(f"Nothing to skip: {store} continues at offset {skipper.first}.")
        return
    confirm("Continue?", yes=yes)
    with progress.counting("Skipping", count) as advance:
        skipper.skip(through, advance)
    output.say(
        f"Skipped {_messages(skipper.skipped_count)}. {store} continues at offset "
        f"{store.next_offset}. After a fix, run:"
    )
    source = "" if destination == own else f" --dead-letter-topic {destination}"
    command = f"saferetry dead-letters redrive {reference} --origin {store}{source}"
    output.verbatim(command, indent=2)


@contextmanager
def _open_subject(name: str, topic: str, uri: str | None) -> Iterator[_Subject]:
    """Interpret the argument of `seek`. An app's name, too, may contain a colon."""
    import_error = None
    if ":" in name:
        try:
            app = load_app(name, uri)
        except ConfigurationError as exc:
            import_error = exc
        else:
            registry = registry_of(app)
            _topic_of(app.name, registry, topic)
            yield _Subject(app.name, registry.records.client, registry.records.database, registry)
            return
    if not uri:
        raise import_error or ConfigurationError(
            f"the name {name!r} needs a database: set {URI_VARIABLE}, pass --uri, or write "
            "MODULE:APP"
        )
    with MongoClient[dict[str, Any]](uri) as client:
        try:
            database = client.get_default_database().name
        except PyMongoConfigurationError as exc:
            raise import_error or ConfigurationError(
                "the URI names no database: add the app's, as in mongodb://host/shop"
            ) from exc
        if import_error and not offsets_collection(client, database).find_one(progress_of(name)):
            raise import_error
        yield _Subject(name, client, database)


def _topic_of(app: str, registry: Registry, name: str) -> Topic:
    topics = {topic.name: topic for topic in registry.topics}
    require(
        name in topics,
        f"{app!r} has no handler for the topic {name!r}; it consumes {sorted(topics) or 'nothing'}",
    )
    return topics[name]


def _messages(count: int) -> str:
    return "1 message" if count == 1 else f"{count} messages"


def _print_positions(positions: list[Position], targets: Mapping[Position, int]) -> None:
    headers = ["PARTITION", "OFFSET", "COMMITTED", "EARLIEST", "END"]
    rows = [
        [each.store, each.store.next_offset, each.committed, each.earliest, each.end]
        for each in positions
    ]
    if targets:
        headers.append("TARGET")
        for row, position in zip(rows, positions, strict=True):
            row.append(targets[position])
    output.table(headers, rows)


def _print_upcoming(skipper: Skipper, through: int | None) -> None:
    messages = [
        message
        for message in skipper.upcoming(_PREVIEW_LENGTH)
        if through is None or offset_of(message) <= through
    ]
    rows = [[offset_of(message), format_time(message), message.key()] for message in messages]
    values = [(message.value() or b"")[: 4 * output.WIDTH] for message in messages]
    details = [output.escape(value) for value in values]
    output.table(["OFFSET", "TIME (UTC)", "KEY"], rows, shorten="KEY", details=details)
