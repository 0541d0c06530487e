"""Checks what a process keeps and forgets after a fork that Python's hooks have missed.

Usage: `python -m tests.client.driver.fork_cases URI`. It prints the name of each case that passes.

Only the process id changes here, because a real fork in C can hang while other threads run.
`tests/suites/ecosystem/test_uwsgi.py` has real forks.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from unittest import mock

import pytest
from pymongo.errors import InvalidOperation, ServerSelectionTimeoutError

from saferetry import AsyncMongoClient, MongoClient
from saferetry._client.retry import reaper
from saferetry._engine.transaction.queues import QUEUES
from saferetry._engine.transaction.watchdog import Watchdog
from saferetry._worker.runtime.signals import stop_on_signals
from saferetry.kafka import Budget, PollBudget
from tests.support.queues import request
from tests.support.srv import SrvName


def fork():
    child = os.getpid() + 1
    os.getpid = lambda: child


def next_session_id(client):
    with client.start_session() as session:
        return session.session_id


def pooled_session_is_not_reused(client):
    inherited = next_session_id(client)
    fork()
    own = next_session_id(client)
    client.admin.command("ping")
    assert inherited != own == next_session_id(client)


def async_clients_session_is_not_reused(_client):
    async def check():
        async with AsyncMongoClient(sys.argv[1]) as client:
            await client.admin.command("ping")
            async with client.start_session() as session:
                inherited = session.session_id
            fork()
            async with client.start_session() as session:
                await client.admin.command("ping", session=session)
                assert session.session_id != inherited

    asyncio.run(check())


def session_that_ends_in_the_child_is_not_reused(client):
    for _ in ("child", "grandchild"):
        with client.start_session() as session:
            inherited = session.session_id
            fork()
            client.admin.command("ping")
        assert next_session_id(client) != inherited


def srv_clients_session_that_ends_in_the_child_is_not_reused(client):
    _host, port = client.address
    with MongoClient(SrvName(port).uri) as srv_client:
        srv_client.admin.command("ping")
        session_that_ends_in_the_child_is_not_reused(srv_client)


def session_that_the_parent_has_not_used_gets_a_new_id(client):
    inherited = next_session_id(client)
    with client.start_session() as session:
        fork()
        client.admin.command("ping", session=session)
        assert session.session_id != inherited


def closed_client_stays_closed(client):
    client.close()
    fork()
    with pytest.raises(InvalidOperation):
        client.admin.command("ping")


def parents_deadline_ends_whichever_thread_notices(client):
    with Budget(0), ThreadPoolExecutor() as threads:
        fork()
        threads.submit(client.admin.command, "ping").result()
        client.shop.orders.find_one()


def childs_deadline_applies(client):
    fork()
    with pytest.raises(ServerSelectionTimeoutError, match="deadline"), Budget(0):
        client.shop.orders.find_one()


def only_the_childs_poll_limits_it(client):
    clock = mock.Mock(return_value=0)
    budget = PollBudget(100_000, 10, clock=clock)
    budget.start()
    clock.return_value += 99
    fork()
    client.shop.orders.find_one()
    budget.start()
    clock.return_value += 99
    with pytest.raises(ServerSelectionTimeoutError, match="deadline"):
        client.shop.orders.find_one()


def only_the_parents_turns_are_forgotten(client):
    request(QUEUES, "stock")
    fork()
    client.admin.command("ping")
    assert request(QUEUES, "stock").granted_at is not None
    with MongoClient(sys.argv[1]):
        assert request(QUEUES, "stock").granted_at is None


def parents_transactions_can_be_reaped(client):
    owner = mock.Mock(has_given_up=False)
    reaper.spare(owner, b"session")
    fork()
    client.admin.command("ping")
    assert not reaper._sessions_running_here()


def watchdog_starts_a_new_thread(client):
    watchdog = Watchdog()
    with mock.patch.object(threading.Thread, "start"), watchdog.watching(0, print):
        fork()
    client.admin.command("ping")
    with mock.patch.object(threading.Thread, "start") as start, watchdog.watching(0, print):
        start.assert_called()


def signal_reaches_the_original_handler(_client):
    calls = []
    signal.signal(signal.SIGTERM, lambda *_: calls.append("original"))
    with stop_on_signals(lambda: calls.append("parent's run")):
        fork()
        with stop_on_signals(lambda: calls.append("child's run")):
            signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
    assert calls == ["child's run", "original"]


CASES = (
    pooled_session_is_not_reused,
    async_clients_session_is_not_reused,
    session_that_ends_in_the_child_is_not_reused,
    srv_clients_session_that_ends_in_the_child_is_not_reused,
    session_that_the_parent_has_not_used_gets_a_new_id,
    closed_client_stays_closed,
    parents_deadline_ends_whichever_thread_notices,
    childs_deadline_applies,
    only_the_childs_poll_limits_it,
    only_the_parents_turns_are_forgotten,
    parents_transactions_can_be_reaped,
    watchdog_starts_a_new_thread,
    signal_reaches_the_original_handler,
)


def main():
    for case in CASES:
        with MongoClient(sys.argv[1], socketTimeoutMS=60_000) as client:
            client.admin.command("ping")
            try:
                Context().run(case, client)
            except Exception:  # noqa: BLE001 - the other cases still run
                traceback.print_exc()
            else:
                print(case.__name__)


if __name__ == "__main__":
    main()
