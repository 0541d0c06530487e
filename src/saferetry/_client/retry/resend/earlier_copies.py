"""Keeps the resend of a bulk write from running beside an earlier send of it.

A mongod runs the commands of a session one at a time, but a mongos does not. It goes on with a
write that the client has abandoned, and even retries it on a shard's new primary. The server does
not remember an operation that changed nothing, so whichever copy comes second evaluates it again.

For example, a price is 5, and a write sets it to 5 and then to 7. The first send is held up, and
the resend leaves the price at 7. The first send then wakes up, sets the price to 5, and skips the
second operation because the server remembers that one.

Before each resend, the client therefore asks the mongos that got the last send whether it is still
running it. If it is, the retry loop backs off and asks again, until the copy has finished or its
`maxTimeMS` has stopped it.

The client does not wait for a mongos that seems dead, because that would fail writes which PyMongo
completes through another one. Nor does it try to invalidate the first send with a higher
`txnNumber`. That would take a further write to each shard of a struggling cluster, and a failover
would forget the number.
"""

from contextlib import suppress

import pymongo
from pymongo.errors import NetworkTimeout, PyMongoError, ServerSelectionTimeoutError

from saferetry._base import backoff
from saferetry._base.deadline import bounded_sleep
from saferetry._base.error_codes import Code, classify, code_of
from saferetry._base.steps import Steps
from saferetry._client.driver.admin import admin_command, encrypts_commands
from saferetry._client.driver.resend import Resend, UnsafeResendError
from saferetry._client.driver.timeouts import remaining_timeout, share_of_timeout
from saferetry._client.driver.topology import servers_of
from saferetry._client.driver.types import Address, AnyClient, Command

_LOOKUP_TIMEOUT = 2.0  # seconds
_MAX_LOOKUPS = 3  # in a row without an answer


def check_no_copy_is_running(resend: Resend) -> Steps[None]:
    """Ask each mongos that has had the command whether it has finished.

    One that cannot be selected has probably died together with its copy, and is not asked again.
    The same goes for one that misses several lookups in a row, unless it has already reported the
    copy: over a long wait, a mongos that is merely busy is bound to miss some. One that is shutting
    down cannot be asked, and counts as running the copy until it has gone.

    Raises:
        NetworkTimeout: one has not, so the resend must be tried later.
    """
    for address, was_seen in list(resend.earlier_routers.items()):
        is_running = yield from _is_running_on(address, resend)
        if is_running or (is_running is None and was_seen):
            resend.earlier_routers[address] = True
        else:
            del resend.earlier_routers[address]
    if resend.earlier_routers:
        # Any other network error would make the driver close all its connections to the server.
        raise NetworkTimeout("a mongos was still running an earlier send of this write")


def _is_running_on(address: Address, resend: Resend) -> Steps[bool | None]:
    """Return whether a mongos has a copy; None if it has missed all lookups."""
    session_id = resend.command["lsid"]["id"]
    client = resend.operation.client
    # The resend's own connection comes first, because its pool may have no second one.
    if address == resend.connection.address and not encrypts_commands(client):
        with suppress(UnsafeResendError):  # as under the strict Stable API
            reply = yield from resend.probe("admin", _lookup(session_id), same_txn_number=False)
            return bool(reply["cursor"]["firstBatch"])
    return (yield from is_copy_running(client, address, session_id))


def is_copy_running(client: AnyClient, address: Address, session_id: object) -> Steps[bool | None]:
    """Ask a server whether it is running a write of this session.

    Returns:
        False also if the server is gone or refuses to say; None if it has missed all lookups.
    """
    with share_of_timeout(0.5, at_most=_MAX_LOOKUPS * _LOOKUP_TIMEOUT):
        return (yield from _finds_copy(client, _lookup(session_id), address))


def _lookup(session_id: object) -> Command:
    # The lookup may use the write's session itself.
    query = {"lsid.id": session_id, "command.aggregate": {"$exists": False}}
    operations = {"localOps": True, "idleSessions": False}  # mongos lists ended transactions too
    pipeline = [{"$currentOp": operations}, {"$match": query}, {"$count": "copies"}]
    return {"aggregate": 1, "pipeline": pipeline, "cursor": {}}


def _finds_copy(client: AnyClient, command: Command, address: Address) -> Steps[bool | None]:
    """Repeat a lookup that fails, because a busy mongos is the likeliest to have a copy."""
    for failures in range(_MAX_LOOKUPS):
        if failures:
            # The time beyond the lookups' share belongs to the resend.
            available = max(remaining_timeout() or 0.0, 0.0)
            yield bounded_sleep(min(backoff.OPERATION.after(failures), available / 2))
        try:
            with pymongo.timeout(_LOOKUP_TIMEOUT):
                reply = yield from admin_command(client, command, address)
        except ServerSelectionTimeoutError:
            return _is_shutting_down(client, address)
        except PyMongoError as exc:
            if not (exc.timeout or classify(exc).may_pass):
                return False
        else:
            return bool(reply["cursor"]["firstBatch"])
    return None


def _is_shutting_down(client: AnyClient, address: Address) -> bool:
    """Return whether a server is in quiesce mode, where it fails `hello` but works on for 15 s."""
    return any(
        server.address == address and code_of(server.error) == Code.SHUTDOWN_IN_PROGRESS
        for server in servers_of(client)
    )
