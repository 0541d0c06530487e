"""Faults inside the server, as context managers that always switch off.

A failpoint is one setting for a whole server: two of the same name at a time are not possible. The client given is a plain
one that the failpoint does not hit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from pymongo import MongoClient

Client = MongoClient[dict[str, Any]]
SwitchOff = Callable[[], None]


@contextmanager
def failpoint(
    client: Client, name: str, data: Mapping[str, object], *, times: int | None = None
) -> Iterator[SwitchOff]:
    """Switch a failpoint on, and off at the end or when the callable it gives is called (from any thread).

    Args:
        client: see the module.
        name: of the failpoint.
        data: its arguments.
        times: how often it fires; None for as long as it is on.
    """

    def switch_off() -> None:
        client.admin.command("configureFailPoint", name, mode="off")

    try:
        client.admin.command(
            "configureFailPoint",
            name,
            mode={"times": times} if times else "alwaysOn",
            data=dict(data),
        )
        yield switch_off
    finally:
        switch_off()


def fail_command(
    client: Client,
    *,
    app_name: str,
    commands: Sequence[str],
    times: int | None = None,
    **data: object,
) -> AbstractContextManager[SwitchOff]:
    """Let commands fail on the server, those of the client with this appName only.

    `closeConnection=True` fails before execution; `blockConnection=True, blockTimeMS=n` ignores maxTimeMS.

    Args:
        client: see the module.
        app_name: the failing client's `appName`; make it random.
        commands: names of commands, e.g. `["insert"]`.
        times: how many of them fail; None for all.
        data: what happens, e.g. `errorCode=91, errorLabels=["RetryableWriteError"]`, `writeConcernError={...}`.
    """
    return failpoint(
        client,
        "failCommand",
        {"failCommands": list(commands), "appName": app_name, **data},
        times=times,
    )


def hold_inserts(
    client: Client, namespace: str, *, interruptible: bool = False
) -> AbstractContextManager[SwitchOff]:
    """Hold inserts into one collection inside the engine, session checked out, nothing written, no lock taken.

    Args:
        client: see the module.
        namespace: "database.collection".
        interruptible: whether maxTimeMS, killSessions and killOp end a held insert at once. If not, they mark it and it
            ends, unwritten, when it is let go, as most real stalls do. On server 4.4 held inserts always are.
    """
    return failpoint(
        client,
        "hangDuringBatchInsert",
        {"nss": namespace, "shouldCheckForInterrupt": interruptible},
    )


def hold_updates(
    client: Client, namespace: str, *, interruptible: bool = False
) -> AbstractContextManager[SwitchOff]:
    """Hold updates, single and multi, of one collection inside the engine; see `hold_inserts`."""
    return failpoint(
        client,
        "hangDuringBatchUpdate",
        {"nss": namespace, "shouldCheckForInterrupt": interruptible},
    )
