"""Draws a batch from a seed. The servers' timing is not drawn, so runs differ nevertheless."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import count, cycle, islice

PARTITIONS = 3
COLLECTIONS = ("spread", "local")  # on a sharded cluster, only the first is sharded
HOT_DOCUMENTS = 2
MAX_LAG = 3.0  # seconds by default; several of the shorter retry budgets

# The kinds of statements that each sink sends, with repeated keys and in one call.
SINKS = {
    "whole $set": ["upsert"],
    "partial $set": ["upsert", "annotate"],
    "replacements": ["replace"],
    "$inc": ["count"],
    "$inc beside $set": ["count and set", "count", "upsert"],
    "$setOnInsert": ["create or set"],
    "change feed": ["replace", "replace", "upsert", "annotate", "annotate", "delete"],
    "newer wins": ["set if newer"],
    "newer wins by pipeline": ["keep newer"],
}

_PROFILES = 6  # beside that of the sinks
_SINK_CASES = 3  # in each round
_SINK_LENGTHS = (50, 50, 100, 100, 100, 500)
_WRITE_CASES = 14  # in each round
_HANDLER_CASES = {"once": 5, "topic": 7, "redrive": 1}  # in each round
_CALM_SECONDS = 0.4  # before the lag of each round, in which the first cases begin
_MIN_LAG = 0.5  # seconds
_CATCH_UP_EVERY = 6  # rounds; the others end in a rollback
_VALUES = 3  # so few that many statements change nothing

_TOPIC_OPTIONS = (
    {},
    {},
    {"max_batch_size": 10},
    {"batch": True},
    {"buffer_writes": True},
    {"transaction": False},
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """The options of one service. All have `w=majority`.

    Attributes:
        client_options: For saferetry's client and for plain PyMongo's.
        settings: The arguments of `saferetry.Settings`.
        topic_options: For `@app.topic`.
        has_dead_letters: Whether failed messages go there, or else to `on_failure`.
        own_database: Where saferetry's collections are; see `deployments`.
        is_relayed: Whether the clients suffer black holes and lost replies.
    """

    client_options: dict[str, object]
    settings: dict[str, int]
    topic_options: dict[str, object]
    has_dead_letters: bool
    own_database: str
    is_relayed: bool
    is_async: bool


class Program(StrEnum):
    """What a case without a handler does."""

    SINK = "sink"  # blind upserts and deletes; after an error it polls again, and may get more
    INSERTS = "inserts"  # likewise, with inserts whose duplicate key errors it catches
    OVERLAPPING = "overlapping"  # statements that depend on each other; an error ends it
    LARGE_SINK = "large sink"  # one of `SINKS`; an error ends it


@dataclass(frozen=True, slots=True)
class Statement:
    """A write to one document, which it finds by `_id`, or by another unique field."""

    kind: str
    key: int
    value: int
    is_by_alias: bool = False

    def __repr__(self) -> str:
        return f"{self.kind}({'alias ' if self.is_by_alias else ''}{self.key}, {self.value})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """What all cases have.

    Attributes:
        number: Unique in the batch.
        profile: An index into the batch's profiles.
        start: The seconds after the beginning of its round.
        collection: Holds its documents.
    """

    number: int
    profile: int
    start: float
    collection: str


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteCase(Case):
    """Statements that are sent in one or more calls, without a handler.

    Attributes:
        initial: The value of each key that exists beforehand.
        call_size: How many statements a call takes.
        growth: How many more it takes after each error.
        uses_client_bulk: Whether to prefer `MongoClient.bulk_write` to the collection's.
        sink: Its name in `SINKS`, if it is one of those.
    """

    program: Program
    initial: dict[int, int]
    statements: list[Statement]
    call_size: int
    growth: int
    uses_client_bulk: bool
    sink: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerCase(Case):
    """An order that a handler is to pay, unless a rival has taken it first.

    Attributes:
        delivery: "once", "topic" or "redrive".
        guard: How the handler finds out: by a "read", a guarded "update", an "insert", or "none".
        raises: Whether it then raises, or else returns.
        is_invalid: Whether it raises in any case, after its writes.
        hot_document: The number of a shared counter that it increments, if any.
        rival_start: When another client tries to take the order, if it does.
        callers: How many callers make the call of `@app.once` concurrently.
        has_on_failure: Whether that decorator has `on_failure`.
        has_result: Whether the handler returns a value.
    """

    delivery: str
    guard: str
    raises: bool
    is_invalid: bool
    hot_document: int | None
    rival_start: float | None
    callers: int
    has_on_failure: bool
    has_result: bool
    partition: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """One period of lag. Times are in seconds after the round's beginning.

    Attributes:
        rolls_back: Whether the lag ends in a rollback, or else the secondaries catch up.
        shards: Which of them lag, on a sharded cluster.
        black_hole: When one begins and ends, if there is one.
        moves_chunk: Whether a chunk migration begins, on a sharded cluster.
    """

    lag_start: float
    lag_end: float
    rolls_back: bool
    shards: str
    black_hole: tuple[float, float] | None
    moves_chunk: bool
    cases: list[Case]


@dataclass(frozen=True, slots=True)
class Batch:
    """The profiles and rounds that are checked together. Its name prefixes all of its ids."""

    name: str
    profiles: list[Profile]
    rounds: list[Round]

    @property
    def cases(self) -> list[Case]:
        return [case for each in self.rounds for case in each.cases]


def draw_batch(seed: int, number: int, rollbacks: int, max_lag: float = MAX_LAG) -> Batch:
    """Return a batch with this many rounds that roll back, and a few that catch up."""
    rng = random.Random(f"{seed}/{number}")
    profiles = _draw_profiles(rng)
    numbers = count()
    rounds: list[Round] = []
    while sum(each.rolls_back for each in rounds) < rollbacks:
        rolls_back = len(rounds) % _CATCH_UP_EVERY != 1
        lag = rng.triangular(_MIN_LAG, max_lag, max_lag)
        rounds.append(_draw_round(rng, profiles, numbers, lag, rolls_back=rolls_back))
    return Batch(f"b{number}", profiles, rounds)


def _draw_profiles(rng: random.Random) -> list[Profile]:
    """Combine the options at random, such that each value occurs in every batch."""

    def deal(*values: object) -> list:
        return rng.sample(list(islice(cycle(values), _PROFILES)), _PROFILES)

    socket_timeouts = deal(300, 400, 600, 1_200, 5_000)
    write_timeouts = deal(None, None, 100, None, 300)
    read_concerns = deal(None, "majority")
    retry_times = deal(500, 20_000, 1_500)
    handler_retry_times = deal(400, 400, 1_000, 30_000)
    topic_options = deal(*_TOPIC_OPTIONS)
    dead_letters = deal(False, True)
    own_databases = deal("own_a", "own_spread", "own_a", "own_b")
    relayed = deal(False, True)
    asynchronous = deal(False, False, False, False, True)

    profiles = []
    for index in range(_PROFILES):
        options = {
            "socketTimeoutMS": socket_timeouts[index],
            "wTimeoutMS": write_timeouts[index],
            "readConcernLevel": read_concerns[index],
        }
        profiles.append(
            Profile(
                client_options={name: value for name, value in options.items() if value},
                settings={
                    "retry_ms": retry_times[index],
                    "handler_retry_ms": handler_retry_times[index],
                },
                topic_options=topic_options[index],
                has_dead_letters=dead_letters[index] or "transaction" in topic_options[index],
                own_database=own_databases[index],
                is_relayed=relayed[index],
                is_async=asynchronous[index],
            )
        )
    # It waits long for a reply, but not for a majority. So mongos goes on with its writes during
    # the lag, and one send can straddle the failover.
    patient = replace(
        rng.choice(profiles),
        client_options={"socketTimeoutMS": 10_000, "wTimeoutMS": rng.choice((400, 800))},
        settings={"retry_ms": 20_000, "handler_retry_ms": 30_000},
        is_relayed=True,
    )
    return [*profiles, patient]


def _draw_round(
    rng: random.Random,
    profiles: Sequence[Profile],
    numbers: Iterator[int],
    lag: float,
    *,
    rolls_back: bool,
) -> Round:
    lag_end = _CALM_SECONDS + lag

    def draw_common(candidates: Sequence[int]) -> dict:
        # An event loop is a single thread, which falls behind first when the machine is busy.
        weights = [1 if profiles[index].is_async else 2 for index in candidates]
        return {
            "number": next(numbers),
            "profile": rng.choices(candidates, weights)[0],
            # Most begin early in the lag, and so live through more of it.
            "start": rng.triangular(_CALM_SECONDS - 0.2, lag_end + 0.2, _CALM_SECONDS),
            "collection": rng.choices(COLLECTIONS, weights=(2, 1))[0],
        }

    everyone = range(len(profiles))
    # The command that redrives has an event loop of its own, which a shared client cannot use.
    synchronous = [index for index in everyone if not profiles[index].is_async]
    cases: list[Case] = [_draw_write_case(rng, draw_common(everyone)) for _ in range(_WRITE_CASES)]
    for _ in range(_SINK_CASES):
        candidates = everyone if rng.random() < 0.25 else everyone[-1:]
        cases.append(draw_sink_case(rng, rng.choice(list(SINKS)), draw_common(candidates)))
    for delivery, amount in _HANDLER_CASES.items():
        candidates = synchronous if delivery == "redrive" else everyone
        cases += [_draw_handler_case(rng, delivery, draw_common(candidates)) for _ in range(amount)]

    hole_start = rng.uniform(0, lag_end)
    return Round(
        lag_start=_CALM_SECONDS,
        lag_end=lag_end,
        rolls_back=rolls_back,
        shards=rng.choice(("a", "a", "b", "ab", "ab")),
        black_hole=rng.choice([None, (hole_start, hole_start + rng.uniform(0.2, 1.0))]),
        moves_chunk=rng.random() < 0.3,
        cases=cases,
    )


def _draw_write_case(rng: random.Random, common: dict) -> WriteCase:
    program = rng.choices((Program.SINK, Program.INSERTS, Program.OVERLAPPING), (5, 2, 3))[0]
    length = rng.choice((1, 2, 3) if program is Program.INSERTS else (2, 3, 4, 6, 10, 20))
    keys = rng.choice((max(1, length // 3), length, 10 * length))
    chosen = [rng.randrange(keys) for _ in range(length)]
    initial = {key: rng.randrange(_VALUES) for key in sorted(set(chosen)) if rng.random() < 0.4}

    statements = []
    for position, key in enumerate(chosen):
        if program is Program.INSERTS:
            kinds = ["insert"]
        elif program is Program.SINK:
            kinds = ["upsert"] * 6 + ["replace", "delete"]
        else:
            kinds = ["upsert", "upsert", "replace", "delete", "set", "advance", "inc", "inc"]
            if key not in initial and key not in chosen[:position]:
                kinds += ["insert"] * 3
        kind = rng.choice(kinds)
        is_by_alias = kind in ("set", "advance", "inc") and rng.random() < 0.15
        statements.append(Statement(kind, key, rng.randrange(_VALUES), is_by_alias))

    return WriteCase(
        **common,
        program=program,
        initial=initial,
        statements=statements,
        call_size=rng.choice((length, max(1, length - 1), max(1, length // 2), min(2, length))),
        growth=rng.randrange(4),
        uses_client_bulk=rng.random() < 0.2,
    )


def draw_sink_case(rng: random.Random, sink: str, common: dict) -> WriteCase:
    """Return one poll of a sink. Many of its statements repeat a stored value, or are stale."""
    length = rng.choice(_SINK_LENGTHS)
    keys = rng.choice((1, 10, 10, 50, 50, length))
    has_versions = sink.startswith("newer wins")
    statements = [
        Statement(
            rng.choice(SINKS[sink]),
            rng.randrange(keys),
            rng.randrange(2 * _VALUES) + (position // keys if has_versions else 0),
        )
        for position in range(length)
    ]
    stored = [key for key in range(keys) if has_versions or rng.random() < 0.5]
    return WriteCase(
        **common,
        program=Program.LARGE_SINK,
        initial={key: rng.randrange(_VALUES) for key in stored},
        statements=statements,
        call_size=length,
        growth=0,
        uses_client_bulk=rng.random() < 0.3,
        sink=sink,
    )


def _draw_handler_case(rng: random.Random, delivery: str, common: dict) -> HandlerCase:
    has_rival = rng.random() < 0.4
    return HandlerCase(
        **common,
        delivery=delivery,
        guard=rng.choice(("read", "read", "update", "update", "insert", "insert", "none")),
        raises=rng.random() < 0.5,
        is_invalid=rng.random() < 0.05,
        hot_document=rng.randrange(HOT_DOCUMENTS) if rng.random() < 0.15 else None,
        rival_start=common["start"] + rng.uniform(-0.4, 0.1) if has_rival else None,
        callers=rng.choice((1, 1, 2)),
        has_on_failure=rng.random() < 0.6,
        has_result=delivery == "once" and rng.random() < 0.5,
        partition=rng.randrange(PARTITIONS),
    )
