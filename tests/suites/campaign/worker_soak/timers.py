"""The requests that a worker keeps making: how to count them, and how to make them come sooner."""

from __future__ import annotations

import pkgutil
import threading
from collections import Counter
from functools import wraps
from typing import NamedTuple

from saferetry._worker.consumer.polling import consumer
from saferetry._worker.health.gauges import Sampler


class Kind(NamedTuple):
    """A kind of request: the function that makes one, and their rate in a real worker."""

    function: str
    per_second: float


_CONSUMER = "saferetry._worker.consumer"
_RELAY = "saferetry._worker.outbox.relay"
_CALLS = "saferetry._worker.outbox.calls"
_GAUGES = "saferetry._worker.health.gauges"

KINDS = {
    # The timers determine these rates.
    "topic descriptions": Kind("saferetry._worker.kafka.cluster:Cluster.describe", 4),
    "consumer polls": Kind(f"{_CONSUMER}.polling.consumer:poll_many", 20),
    "offset commits": Kind(f"{_CONSUMER}.polling.commits:OffsetCommitter.on_commit", 1),
    "statistics": Kind(f"{_CONSUMER}.polling.membership:Membership._on_statistics", 1),
    "relay polls": Kind(f"{_RELAY}.pending:PendingMessages.topics", 10),
    "lease renewals": Kind(f"{_RELAY}.lease:Lease.renew", 1 / 2),
    "polls for calls": Kind(f"{_CALLS}.workers:CallWorkers._claim", 10),
    "backlog samples": Kind(f"{_GAUGES}:Sampler._sample_backlog", 1 / 15),
    "state samples": Kind(f"{_GAUGES}:Sampler._sample_state", 1 / 30),
    "log start lookups": Kind("saferetry._worker.kafka.cluster:log_starts", 1 / 30),
    "MongoDB heartbeats": Kind("pymongo.synchronous.monitor:Monitor._check_once", 1 / 10),
    # These are assumptions about a busy service.
    "probes and scrapes": Kind("saferetry._tools.cli.endpoints:_Request.do_GET", 1 / 3),
    "messages": Kind(f"{_CONSUMER}.processing.buffer:size_of", 10),
    "transactions": Kind("saferetry._engine.transaction.transaction:ServerTransaction.commit", 4),
    "relay transactions": Kind(f"{_RELAY}.producer:TransactionalProducer.send", 1),
    "after-commit calls": Kind(f"{_CALLS}.workers:CallWorkers._serve", 1),
    "dead letters": Kind(f"{_CONSUMER}.processing.dead_letters:DeadLetterProducer.send", 1 / 60),
}

_FAST_TIMERS = {
    f"{_CONSUMER}.polling.topic_watch:_MAX_AGE": 0.04,
    f"{_CONSUMER}.polling.topic_watch:_IDLE_INTERVAL": 0.04,
    f"{_CONSUMER}.polling.consumer:_POLL_TIMEOUT": 0.015,
    f"{_CONSUMER}.polling.consumer:_COMMIT_INTERVAL": 0.1,
    f"{_CONSUMER}.polling.consumer:_LAG_INTERVAL": 0.5,
    f"{_CONSUMER}.polling.membership:_INTERVAL_MS": 200,
    f"{_CONSUMER}.processing.partition:_IDLE_CHECK_INTERVAL": 5.0,
    f"{_CONSUMER}.offsets.presence:_INTERVAL": 2.0,
    f"{_RELAY}.loop:_ACTIVE_POLL_INTERVAL": 0.025,
    f"{_RELAY}.lease:_RENEWAL_INTERVAL": 0.2,
    f"{_CALLS}.workers:_POLL_INTERVAL": 0.025,
    f"{_GAUGES}:_BACKLOG_INTERVAL": 1.0,
    f"{_GAUGES}:_SAMPLE_INTERVAL": 2.0,
    f"{_GAUGES}:_REST_RATIO": 0,
}
FAST_KAFKA_SETTINGS = {"heartbeat.interval.ms": 300, "topic.metadata.refresh.interval.ms": 5_000}

_EXTRA_POLLS = 4  # because a slow description leaves time for only one poll

requests = Counter(dict.fromkeys(KINDS, 0))  # in this process, after `install`
gauge_lock = threading.Lock()  # held for a sample of the gauges, which takes much memory for long


def install() -> None:
    """Speed up this process's timers, and count its requests."""
    for name, value in _FAST_TIMERS.items():
        owner, attribute = _resolve(name)
        setattr(owner, attribute, value)
    for name, kind in KINDS.items():
        owner, attribute = _resolve(kind.function)
        setattr(owner, attribute, _counted(name, getattr(owner, attribute)))
    consumer.poll_many = _with_extra_polls(consumer.poll_many)
    Sampler._publish = _under_lock(Sampler._publish)


def _resolve(name: str) -> tuple[object, str]:
    """Return the module or class that has "module:path", and the attribute's name."""
    pkgutil.resolve_name(name)  # raises if it has been renamed
    module, _, path = name.partition(":")
    owner, _, attribute = path.rpartition(".")
    return pkgutil.resolve_name(f"{module}:{owner}"), attribute


def _counted(name, function):
    @wraps(function)
    def count(*args, **kwargs):
        requests[name] += 1
        return function(*args, **kwargs)

    return count


def _with_extra_polls(poll_many):
    def poll(client, timeout):
        for _ in range(_EXTRA_POLLS):
            if messages := poll_many(client, 0):
                return messages
        return poll_many(client, timeout)

    return poll


def _under_lock(function):
    def call(*args):
        with gauge_lock:
            return function(*args)

    return call
