"""The consumer's chaos run, on three Apache Kafka brokers and a replica set of three.

The set has a key file, and the service's user has only `readWrite`. Three workers share six
partitions. Each consumer mode runs with both group protocols, and messages flow throughout these
faults:

1. A rolling deployment stops each worker during a handler that outlasts the session timeout.
2. A worker gets SIGKILL in a transaction.
3. Each broker is restarted in turn, and then one is killed.
4. MongoDB's primary is killed. Then all members are killed, and then all are stopped cleanly.
5. A worker gets SIGSTOP in a transaction, and continues after others have taken its partitions.

Every message must take effect once and in order, no worker may exit, and no partition may stand
still for 55 seconds. During the deployment, no message may even reach the handlers of two
processes. A worker that exits is replaced so that the run can go on, but the run has failed.

With `--failures`, the handler raises for some messages after it has written, and `on_failure` must
get exactly those that also fail by themselves. With `--resends`, the producer sends events again,
to the same and to other partitions, and the topic's key must let each take effect once. A batch can
then lose a key to a copy, so the deployment may repeat it. Before step 5, an operator also undoes
the latest messages, discards their waiting timers, and rewinds with `seek --forget-keys --undone`,
which is killed once. Each timer must fire once.

With `--topology sharded`, the effects, the offsets and the idempotency records are sharded, and
step 4 kills each shard and a mongos. `--short` has one broker, and one fault of each other step.

During a replica set's faults, `callers` also makes plain calls and calls handlers, and none may
raise. No error is excused. The manual's limits are avoided instead: there is no `update_many`,
`delete_many`, cursor, command or transaction of the user's own, no resend is unsafe, and no server
sheds load.

Under KIP-848, librdkafka drops an assignment that takes longer than the heartbeat interval, so this
run needs an otherwise idle machine, and its slice uses the classic protocol. Plain consumers on
librdkafka 2.16 show it if the broker is suspended while a new member has one partition and waits
for its second.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.suites.chaos import faults
from tests.suites.chaos.events import PLAIN, Stream
from tests.suites.chaos.harness import Harness, Report
from tests.suites.chaos.repair import repair_window
from tests.suites.chaos.resending import Resending
from tests.suites.chaos.rollout import (
    HANDLER_SECONDS,
    SHUTDOWN_TIMEOUT,
    Rollout,
    RolloutReport,
    Service,
)
from tests.suites.chaos.topologies import TOPOLOGIES
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

# The same timeouts as the brokers set under the consumer protocol.
_CLASSIC_TIMEOUTS = {"session.timeout.ms": 6_000, "heartbeat.interval.ms": 500}


def run_consumers(
    mode: str,
    protocol: str,
    messages: int,
    handler_seconds: float = HANDLER_SECONDS,
    *,
    shutdown_timeout: float = SHUTDOWN_TIMEOUT,
    stream: Stream = PLAIN,
    topology: str = "replica-set",
    is_short: bool = False,
) -> tuple[Report, RolloutReport]:
    """Start the servers, and pass at least `messages` messages through every fault."""
    cluster = KraftCluster(1 if is_short else 3)
    settings: dict[str, Any] = {"bootstrap.servers": cluster.address, "group.protocol": protocol}
    if protocol == "classic":
        settings |= _CLASSIC_TIMEOUTS
    with (
        TemporaryDirectory(prefix="saferetry-chaos-") as folder,
        Broker(cluster) as kafka,
        TOPOLOGIES[topology]() as (uri, client, prepare),
    ):
        kind = Resending if stream.has_resends else Service
        workload = kind(mode, settings, uri, client, Path(folder), stream=stream)
        workload.shutdown_timeout = shutdown_timeout
        mongodb_faults = prepare(workload.name)
        broker_faults = [*faults.rolling_restart(cluster), partial(faults.kill_broker, cluster)]
        rollout = Rollout(handler_seconds, limit=1 if is_short else None)
        schedule = [
            rollout,  # first, so that no aftermath of another fault is blamed on it
            faults.kill_consumer,
            *(mongodb_faults[:1] if is_short else [*broker_faults, *mongodb_faults]),
            *([partial(repair_window, workload)] if isinstance(workload, Resending) else []),
            faults.suspend_consumer,
        ]
        harness = Harness(kafka, workload, Path(folder), stream.value_at)
        if isinstance(workload, Resending):
            report = harness.run(messages, schedule, workload.has_no_timers)
            report = replace(report, errors=[*report.errors, *workload.wrong_invoices()])
        else:
            report = harness.run(messages, schedule)
        errors = [*report.errors, *workload.wrong_blame()]
        return replace(report, errors=errors), rollout.report(Path(folder), stream)
