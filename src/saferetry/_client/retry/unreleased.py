"""Kills the sessions that a client could not release, once it has contact with a server again.

No other client may ever get to them: the reaper runs only when an operation is blocked, and does
not see the transactions of a mongos that has died.
"""

import random
from collections.abc import Collection
from contextlib import suppress

from pymongo.errors import ConnectionFailure, PyMongoError

from saferetry._base import backoff, clock
from saferetry._base.error_codes import classify
from saferetry._base.steps import Steps
from saferetry._client.driver.admin import admin_command
from saferetry._client.driver.timeouts import share_of_timeout
from saferetry._client.driver.topology import mongos_addresses
from saferetry._client.driver.types import Address, AnyClient
from saferetry._client.retry.client_state import state_of

_LIFETIME = 90.0  # seconds until the server has aborted a transaction, by default
_TIMEOUT = 2.0  # seconds
_SHARE = 0.25  # of the time of the operation that waits for it


def kill_later(client: AnyClient, session_id: bytes) -> None:
    """Remember a session that may have a transaction open. It must never be used again."""
    state = state_of(client)
    now = clock.monotonic()
    for session, expires in state.unreleased.copy().items():
        if expires > now:
            break
        state.unreleased.pop(session, None)  # so that they do not pile up during a long outage
    state.unreleased[session_id] = now + _LIFETIME


def kill_unreleased(client: AnyClient, *, is_last_chance: bool = False) -> Steps[None]:
    """Kill the remembered sessions in one command if a server is known. Errors are ignored.

    Args:
        client: their client.
        is_last_chance: whether to try even if the backoff after a failure has not passed.
    """
    state = state_of(client)
    now = clock.monotonic()
    if now < state.next_release and not is_last_chance:
        return
    if not (state.unreleased and client.topology_description.has_writable_server()):
        return
    state.next_release = now + _TIMEOUT  # concurrent operations do not wait for it
    sessions = state.unreleased.copy()
    try:
        if current := [session for session, expires in sessions.items() if expires > now]:
            with share_of_timeout(_SHARE, at_most=_TIMEOUT):
                yield from kill_sessions(client, current)
    except PyMongoError as exc:
        if classify(exc).may_pass:
            state.failed_releases += 1
            wait = backoff.LATE_RELEASE.after(state.failed_releases)
            state.next_release = clock.monotonic() + wait
            return
    state.failed_releases = 0
    state.next_release = 0.0
    for session in sessions:
        state.unreleased.pop(session, None)


def kill_sessions(
    client: AnyClient, sessions: list[bytes], suspects: Collection[Address] = ()
) -> Steps[None]:
    """Kill sessions on the primary, or on all shards through the first mongos that answers.

    Args:
        client: their client. Each mongos leaves half of the enclosing timeout to the next.
        sessions: their ids.
        suspects: the mongos to try last.
    """
    addresses = mongos_addresses(client)
    random.shuffle(addresses)
    addresses.sort(key=lambda address: address in suspects)
    command = {"killSessions": [{"id": session} for session in sessions]}
    for address in addresses[:-1]:
        with suppress(ConnectionFailure), share_of_timeout(0.5, at_most=_TIMEOUT):
            yield from admin_command(client, command, address)
            return
    yield from admin_command(client, command, addresses[-1] if len(addresses) > 1 else None)
