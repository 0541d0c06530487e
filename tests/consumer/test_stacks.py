"""A look at other threads' stacks cannot deadlock, and leaves the garbage collector as it was."""

import gc
import subprocess
import sys
import threading
import weakref

import pytest

from saferetry._consumer.polling.stacks import innermost_frames
from tests.support import PATIENCE

# Its finalizer needs the interpreter's lock on the threads, which `sys._current_frames` holds.
PROGRAM = """
import gc, sys, threading
from saferetry._consumer.polling.stacks import innermost_frames

class Cursor:
    def __del__(self):
        sys._current_frames()

for allocations in range(1, 100):
    release = threading.Event()
    threads = [threading.Thread(target=release.wait) for _ in range(20)]
    for thread in threads:
        thread.start()
    gc.collect(0)
    garbage = Cursor()
    garbage.cycle = garbage
    del garbage
    gc.set_threshold(allocations)
    innermost_frames()
    gc.set_threshold(700)
    gc.collect(0)
    release.set()
"""


def test_a_garbage_collection_during_the_look_does_not_deadlock():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=PATIENCE)


def test_a_function_that_was_seen_releases_its_locals_when_it_returns():
    def handle():
        resource = threading.Event()
        innermost_frames()
        return weakref.ref(resource)

    assert handle()() is None


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_collector_is_left_as_the_application_has_set_it(request, is_enabled):
    request.addfinalizer(gc.enable)
    if not is_enabled:
        gc.disable()
    assert threading.get_ident() in innermost_frames()
    assert gc.isenabled() == is_enabled
