"""Reading what MongoDB knows about an app's pending work. No worker or broker needs to run."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from bson import MaxKey
from pymongo.errors import OperationFailure

from saferetry._base import own_collections
from saferetry._base.error_codes import Code
from saferetry._base.steps import Steps
from saferetry._client.driver.topology import is_standalone
from saferetry._client.driver.types import AnyClient
from saferetry._worker.consumer.offsets.choice import AmbiguousOffsetError, choose_offset
from saferetry._worker.consumer.offsets.in_flight import in_flight_at
from saferetry._worker.consumer.offsets.letter_state import WaitingMessage, visit_waiting
from saferetry._worker.consumer.offsets.presence import is_running
from saferetry._worker.consumer.offsets.refusal import stored_refusal
from saferetry._worker.consumer.offsets.store import Document, offsets_collection, progress_of
from saferetry._worker.consumer.offsets.streak import read_streaks
from saferetry._worker.health.model import (
    AppReport,
    PartitionReport,
    Release,
    TopicReport,
    WaitingLetters,
)
from saferetry._worker.outbox.report import Backlog, OutboxReport, report_on
from saferetry._worker.outbox.store import OutboxStore, apps_in

_NO_BACKLOG = Backlog(messages=0, calls=0, parked=0, scheduled=0, oldest=None)
_EMPTY_OUTBOX = OutboxReport(_NO_BACKLOG, [], [], [])


class StoredState:
    """One look at the pending work in a database.

    Args:
        client: the app's client.
        database: the name of the database.
        max_scheduled: where to stop counting each function's scheduled timers.
    """

    def __init__(self, client: AnyClient, database: str, max_scheduled: int | None = None) -> None:
        self._max_scheduled = max_scheduled
        self._client = client
        self._database = database
        self._offsets = offsets_collection(client, database)
        self._unreadable: set[str] = set()

    def of_app(
        self, app: str, release: Release, topic_ids: Mapping[str, str] | None = None
    ) -> Steps[AppReport]:
        """Report on an app, and on what others have left that could be its own.

        An app whose consumers are running has left nothing: it is a neighbour with its own alerts.

        Args:
            app: the app's name.
            release: what its code can process.
            topic_ids: those of its topics, as far as they are known.
        """
        letters = yield from self._read_letters()
        outboxes = yield from self._read_outboxes()
        for other in sorted({*outboxes, *(each.app for each in letters)} - {app}):
            steps = is_running(self._offsets, other)
            if (yield from self._allowed(own_collections.PROGRESS.name, steps, False)):
                letters = [each for each in letters if each.app != other]
                outboxes.pop(other, None)
        return (yield from self._report(app, release, topic_ids or {}, letters, outboxes))

    def of_all_apps(self) -> Steps[list[AppReport]]:
        """Report on each app that has stored anything, without knowing its code."""
        letters = yield from self._read_letters()
        outboxes = yield from self._read_outboxes()
        consumers = yield from self._allowed(own_collections.PROGRESS.name, self._consumers(), [])
        reports = []
        for app in sorted({*consumers, *outboxes}):
            report = yield from self._report(app, None, {}, letters, outboxes)
            reports.append(report)
        return reports

    def _report(
        self,
        app: str,
        release: Release | None,
        topic_ids: Mapping[str, str],
        letters: Sequence[WaitingLetters],
        outboxes: Mapping[str, OutboxReport],
    ) -> Steps[AppReport]:
        own = {each.topic: each for each in letters if each.app == app}
        steps = self._read_topics(app, release, topic_ids, own)
        topics = yield from self._allowed(own_collections.PROGRESS.name, steps, [])
        handled = {topic.name for topic in topics}
        return AppReport(
            app=app,
            database=self._database,
            release=release,
            topics=topics,
            outbox=outboxes.get(app, _EMPTY_OUTBOX),
            other_letters=[
                each for each in letters if each.app != app or each.topic not in handled
            ],
            other_outboxes={name: each for name, each in outboxes.items() if name != app},
            is_standalone=is_standalone(self._client),
            unreadable=sorted(self._unreadable),
        )

    def _read_topics(
        self,
        app: str,
        release: Release | None,
        topic_ids: Mapping[str, str],
        letters: Mapping[str, WaitingLetters],
    ) -> Steps[list[TopicReport]]:
        if release is not None and not release.topics:
            return []
        by_topic: dict[str, list[Document]] = {}
        for document in (yield lambda: self._offsets.find(progress_of(app)).to_list()):
            by_topic.setdefault(document["_id"]["topic"], []).append(document)
        found = yield from read_streaks(self._offsets, app, topic_ids)
        streaks = {each.topic: each for each in found}
        topics = dict.fromkeys(by_topic) if release is None else release.topics
        return [
            TopicReport(
                name=name,
                partitions=list(_partitions(by_topic.get(name, ()), topic_ids.get(name))),
                streak=streaks.get(name),
                dead_letter_topic=dead_letter_topic,
                letters=letters.get(name, WaitingLetters(app, name)),
                lost_letters=None if name in letters else (),
            )
            for name, dead_letter_topic in topics.items()
        ]

    def _read_letters(self) -> Steps[list[WaitingLetters]]:
        return (yield from self._allowed(own_collections.REDRIVEN.name, self._count_letters(), []))

    def _count_letters(self) -> Steps[list[WaitingLetters]]:
        """Return the waiting letters of all apps, sorted by app and topic."""
        found: dict[tuple[str, str], WaitingLetters] = {}

        def count(message: WaitingMessage) -> None:
            owner = (message.id["app"], message.topic)
            found.setdefault(owner, WaitingLetters(*owner)).add(message.letter)

        yield from visit_waiting(self._client, self._database, {}, count)
        return [found[owner] for owner in sorted(found)]

    def _read_outboxes(self) -> Steps[dict[str, OutboxReport]]:
        collection = OutboxStore("", self._client, self._database).collection
        reports = {}
        for app in (yield from self._allowed(collection.name, apps_in(collection), [])):
            store = OutboxStore(app, self._client, self._database)
            reports[app] = yield from report_on(store, self._max_scheduled)
        return reports

    def _consumers(self) -> Steps[list[str]]:
        """Return the apps that have offsets, skipping from one to the next in the index."""
        apps: list[str] = []
        while True:
            query = {"_id": {"$gt": {"app": apps[-1], "rest": MaxKey()}}} if apps else {}
            first = yield partial(self._offsets.find_one, query, ["_id"], sort=[("_id", 1)])
            if first is None:
                return apps
            apps.append(first["_id"]["app"])

    def _allowed[T](self, collection: str, steps: Steps[T], otherwise: T) -> Steps[T]:
        """Run a read. A missing privilege is a problem of its own, and must hide no other."""
        try:
            return (yield from steps)
        except OperationFailure as exc:
            if exc.code != Code.UNAUTHORIZED:
                raise
            self._unreadable.add(collection)
            return otherwise


def _partitions(documents: Sequence[Document], topic_id: str | None) -> Iterator[PartitionReport]:
    """Describe the partitions that have an offset, given all of a topic's documents."""
    topic_document: Document = {}
    offsets: dict[int, list[Document]] = {}
    for document in documents:
        if "partition" not in document["_id"]:
            topic_document = document
        elif "next" in document:
            offsets.setdefault(document["_id"]["partition"], []).append(document)
    for number in sorted(offsets):
        try:
            chosen = choose_offset(offsets[number], topic_id=topic_id)
        except AmbiguousOffsetError:
            yield PartitionReport(number, is_undecided=True)
            continue
        if chosen is not None:
            yield PartitionReport(
                number,
                offset=chosen["next"],
                refusal=stored_refusal(chosen),
                in_flight=in_flight_at(chosen, topic_document),
            )
