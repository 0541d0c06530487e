"""State that threads share without a lock stays usable while another thread changes it.

Only free-threaded Python can interrupt `tuple(a_set)`; the long suite `free-threaded` has one.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from saferetry import events
from saferetry._base.steps import Sleep
from saferetry._client.retry.pacing import Pacer

ROUNDS = 2_000


def repeat_beside(read: Callable[[], object], change: Callable[[], object]) -> None:
    """Call `read` many times, while another thread keeps calling `change`."""
    has_started, is_done = threading.Event(), threading.Event()

    def keep_changing() -> None:
        has_started.set()
        while not is_done.is_set():
            change()

    with ThreadPoolExecutor(1) as pool:
        changing = pool.submit(keep_changing)
        has_started.wait()
        try:
            for _ in range(ROUNDS):
                read()
        finally:
            is_done.set()
    changing.result()


def test_event_reaches_its_listeners_while_others_come_and_go() -> None:
    def come_and_go() -> None:
        stop = events.listen(lambda _: None)
        stop()

    heard = []
    stops = [events.listen(heard.append), *(events.listen(lambda _: None) for _ in range(200))]
    try:
        repeat_beside(
            lambda: events.emit("skipped", app="shop", handler="place", seconds=0),
            come_and_go,
        )
    finally:
        for stop in stops:
            stop()
    assert len(heard) == ROUNDS


def test_pacer_resumes_the_oldest_calls_while_others_come_and_go(driven_clock) -> None:
    pacer = Pacer()

    def back_off():
        steps = pacer.back_off("shop.orders", Sleep(0), lambda: 60, is_async=False)
        next(steps)
        return steps

    waiting = [back_off() for _ in range(2 * ROUNDS + 100)]
    repeat_beside(lambda: pacer.resume_next("shop.orders"), lambda: back_off().close())
    has_resumed = [next(steps, None) is None for steps in waiting[: 2 * ROUNDS + 1]]
    assert has_resumed == [True] * 2 * ROUNDS + [False]


def test_library_and_its_clients_leave_the_gil_as_the_build_has_it() -> None:
    """Importing an extension module that needs the GIL would turn it on."""
    program = """if True:
        import sys, saferetry.app
        import saferetry._worker.consumer.service, saferetry._worker.outbox.service
        print(sys._is_gil_enabled())
    """
    environment = {name: value for name, value in os.environ.items() if name != "PYTHON_GIL"}
    output = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert output.strip() == str(not sysconfig.get_config_var("Py_GIL_DISABLED"))
