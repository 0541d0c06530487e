"""Server failpoints as context managers that always disable them on exit.

A failpoint is server-wide, so two with the same name cannot be active at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from pymongo import MongoClient

from tests.support import faults

Client = MongoClient[dict[str, Any]]
Disable = Callable[[], None]


@contextmanager
def failpoint(
    client: Client,
    name: str,
    data: Mapping[str, Any],
    *,
    times: int | None = None,
    any_client: bool = False,
) -> Iterator[Disable]:
    """Enable a failpoint for the duration of the block.

    Args:
        client: A plain PyMongo client that the failpoint does not affect.
        name: The name of the failpoint.
        data: The failpoint's arguments.
        times: How often it fires, or None for as long as it is enabled.
        any_client: Allow `times` for a command that the server itself sends on the test's behalf.

    Yields:
        A function that disables the failpoint early. It may be called from any thread.

    Raises:
        ValueError: `times` is given, but the failpoint is not aimed at the test's own commands.
    """
    is_aimed = any(map(data.get, ("appName", "namespace", "nss")))
    if times and not (is_aimed or any_client):
        raise ValueError(
            f"the server's own commands could use up {name}: "
            "name the test's client with appName, or its collection with namespace"
        )

    def configure(**options: object) -> int:
        """Return how often the failpoint has fired since the server started."""
        return client.admin.command("configureFailPoint", name, **options)["count"]

    def disable() -> None:
        configure(mode="off")

    try:
        before = configure(mode={"times": times} if times else "alwaysOn", data=dict(data))
        yield disable
    finally:
        after = configure(mode="off")
    kind = " ".join([name, *data.get("failCommands", ())])
    faults.expect(kind)
    if after != before:
        faults.note_fired(kind)


def fail_command(
    client: Client,
    *,
    app_name: str,
    commands: Sequence[str],
    times: int | None = None,
    **data: object,
) -> AbstractContextManager[Disable]:
    """Make the server fail commands from the client with this appName.

    `closeConnection=True` fails before execution. `blockConnection=True, blockTimeMS=n` ignores
    maxTimeMS.

    Args:
        client: A plain PyMongo client that the failpoint does not affect.
        app_name: The `appName` of the affected client, which should be unique.
        commands: Command names, e.g. `["insert"]`.
        times: How many commands fail, or None for all.
        data: How they fail, e.g. `errorCode=91, errorLabels=["RetryableWriteError"]` or
            `writeConcernError={...}`.
    """
    return failpoint(
        client,
        "failCommand",
        {"failCommands": list(commands), "appName": app_name, **data},
        times=times,
    )


def times_fired(client: Client, name: str = "failCommand") -> int:
    """Return how often a failpoint has fired since the server started."""
    parameter = f"failpoint.{name}"
    return client.admin.command({"getParameter": 1, parameter: 1})[parameter]["timesEntered"]


def hold_inserts(
    client: Client, namespace: str, *, interruptible: bool = False
) -> AbstractContextManager[Disable]:
    """Stall inserts into one collection inside the server.

    A stalled insert has checked out its session, but has written nothing and holds no lock.

    Args:
        client: A plain PyMongo client that the failpoint does not affect.
        namespace: "database.collection".
        interruptible: Whether maxTimeMS, killSessions and killOp end a stalled insert immediately.
            Otherwise they only mark it, and it fails without writing once it is released, as in
            most real stalls. On MongoDB 4.4 stalled inserts are always interruptible.
    """
    return failpoint(
        client,
        "hangDuringBatchInsert",
        {"nss": namespace, "shouldCheckForInterrupt": interruptible},
    )


def hold_updates(
    client: Client, namespace: str, *, interruptible: bool = False
) -> AbstractContextManager[Disable]:
    """Stall single- and multi-document updates of one collection; see `hold_inserts`."""
    return failpoint(
        client,
        "hangDuringBatchUpdate",
        {"nss": namespace, "shouldCheckForInterrupt": interruptible},
    )
