"""What the slow hash of a call's secrets costs, and whom it holds up."""

import asyncio
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from pydantic import SecretStr
from pymongo.errors import OperationFailure, PyMongoError

from saferetry._handlers.identity import slow_hashes
from tests.handlers.identity.secret_calls import Login, forget_hashes, scrypt
from tests.support import PATIENCE
from tests.support.driving import done
from tests.support.failpoints import fail_command
from tests.support.service import async_only

__all__ = ["scrypt"]


def add_set_password(service, **options):
    @service.once(**options)
    async def set_password(key, password):
        await service.insert(key)

    return set_password


async def test_a_setting_that_every_call_passes_is_hashed_once(service, scrypt):
    @service.once()
    async def charge(key, api_key):
        await service.insert(key)

    async def call(key):
        await done(charge(key, SecretStr(b"sk-live-1".decode())))

    await service.api.run_concurrently(call, 12)
    assert scrypt.count == 1

    forget_hashes()
    await service.api.run_concurrently(call, 12)
    assert (len(service.stored()), scrypt.count) == (12, 2)


def test_a_salt_serves_few_secrets(scrypt):
    salts = Counter(slow_hashes.salt_for("handler", b"%d" % number) for number in range(40))
    assert [*salts.values()] == [8] * 5


async def test_a_call_with_a_secret_sends_no_further_command(service, scrypt):
    set_password = add_set_password(service)
    await done(set_password(0, None))
    commands = []
    for key, password in ((1, "t" * 32), (2, "hunter2")):
        service.log.clear()
        await done(set_password(key, password))
        commands.append(service.log.names())
    assert commands == [["find", "insert", "insert", "commitTransaction"]] * 2


async def test_the_hash_precedes_the_handler_and_its_locks(service, scrypt):
    runs_before = []
    scrypt.before = lambda: runs_before.append(service.runs)
    await done(add_set_password(service)(1, "hunter2"))
    assert runs_before == [0]


@async_only
async def test_no_hash_runs_on_the_event_loop_or_needs_its_executor(service, scrypt):
    @service.once()
    async def reset(key, login):
        login.password = "temporary"
        await service.insert(key)

    @service.once()
    async def reset_nested(key):
        await reset(key, Login(password="nested"))

    await reset(0, Login())  # the driver's first connections may use the executor
    loop, release = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    occupant = loop.run_in_executor(None, release.wait)
    ticks = []
    # This would wait in vain if the hash held up the loop.
    scrypt.before = lambda: ticks.append(
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(PATIENCE)
    )
    try:
        async with asyncio.timeout(PATIENCE):
            for _ in range(2):
                forget_hashes()
                await reset(1, Login(password="hunter2"))
            await reset(1, Login(password="temporary"))
            await reset_nested(2)
    finally:
        release.set()
        await occupant
    assert len(ticks) == 6  # two for each new record, and one for each repeat


async def test_logins_share_four_threads(service, scrypt):
    set_password = add_set_password(service)

    async def log_in(key):
        await done(set_password(key, f"password {key}"))

    all_four = threading.Barrier(4)
    scrypt.before = lambda: all_four.wait(PATIENCE)
    await service.api.run_concurrently(log_in, 12)
    assert (scrypt.count, len(set(scrypt.threads))) == (12, 4)


@pytest.fixture
def busy_threads(scrypt):
    """Let no hash end until this event is set."""
    release = threading.Event()
    scrypt.before = release.wait
    yield release
    release.set()


@pytest.mark.both_runners
async def test_a_calls_timeout_ends_its_wait_for_a_hash(service, busy_threads):
    set_password = add_set_password(service, timeout=0.3)
    with pytest.raises(PyMongoError) as raised:
        await done(set_password(1, "hunter2"))
    assert raised.value.timeout
    assert service.runs == 0


@async_only
async def test_a_cancelled_call_leaves_no_hash_in_the_queue(service, scrypt, busy_threads):
    set_password = add_set_password(service)
    await set_password("first", None)
    calls = [asyncio.ensure_future(set_password(key, f"password {key}")) for key in range(6)]
    await service.wait_until(
        lambda: scrypt.count == 4 and slow_hashes._this_process().threads._work_queue.qsize() == 2
    )
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
    busy_threads.set()
    await set_password(0, "password 0")
    slow_hashes._this_process().threads.shutdown()
    assert (service.stored(), scrypt.count) == (["first", 0], 4)


@pytest.mark.usefixtures("replay_disabled")
@pytest.mark.parametrize("seconds", [0, 25], ids=["fast hashes", "slow hashes"])
async def test_nested_calls_that_outlast_the_transaction_name_same(
    service, admin, scrypt, driven_clock, caplog, seconds
):
    set_password = add_set_password(service)

    @service.once()
    async def import_users(key):
        for user in range(3):
            await done(set_password(user, f"password {user}"))
        await done(service.db.imports.update_one({}, {"$set": {"done": True}}))

    service.connect(handler_retry_ms=1)
    scrypt.before = lambda: driven_clock.advance(seconds)
    expired = {"errorCode": 251, "errorLabels": ["TransientTransactionError"]}
    with (
        fail_command(admin, app_name=service.app.name, commands=["update"], **expired),
        pytest.raises(OperationFailure) as raised,
    ):
        await done(import_users(1))
    assert ("same=" in " ".join(raised.value.__notes__)) == bool(seconds)
    assert caplog.text.count("same=") == bool(seconds)


PROGRAM = """
import os
import threading

from saferetry import App
from saferetry.testing import MockClient

@App("shop", MockClient(), database="shop").once(key="key")
def log_in(key, password):
    return key
"""
FORTY_LOGINS = """
def peak():
    with open("/proc/self/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmHWM"))

log_in("first", None)
before = peak()
threads = [threading.Thread(target=log_in, args=(key, f"password {key}")) for key in range(40)]
[each.start() for each in threads]
[each.join() for each in threads]
print((peak() - before) // 1024)
"""


def output_of(program):
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM + program]
    process = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert not process.stderr
    return process.stdout.strip()


@pytest.mark.slow
@pytest.mark.linux
def test_forty_logins_at_once_take_under_120_mb():
    assert 16 <= int(output_of(FORTY_LOGINS)) < 114  # MiB


@pytest.mark.slow
def test_a_forked_process_and_a_thread_that_outlives_the_main_one_can_hash():
    program = """
log_in(1, "parent")
if not os.fork():
    print(log_in(2, "child"), flush=True)
    os._exit(0)
os.wait()
threading.Thread(target=lambda: threading.main_thread().join() or print(log_in(3, "late"))).start()
"""
    assert output_of(program).split() == ["2", "3"]
