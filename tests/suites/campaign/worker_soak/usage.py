"""Measures a process from within. It needs Linux and glibc 2.33."""

from __future__ import annotations

import ctypes
import gc
import os
import sys
import time
from pathlib import Path

# With these, all that Python and the C libraries hold counts as the heap, and nothing that they
# have freed. Resident memory alone would show a small leak only after hours.
ENVIRONMENT = {"PYTHONMALLOC": "malloc", "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}

_READINGS = 8
_PAUSE = 0.04  # seconds


class _MallocInfo(ctypes.Structure):
    """The result of mallinfo2(3)."""

    _fields_ = (
        *[(name, ctypes.c_size_t) for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd")],
        *[(name, ctypes.c_size_t) for name in ("usmblks", "fsmblks", "uordblks", "fordblks")],
        ("keepcost", ctypes.c_size_t),
    )


def prepare() -> None:
    """Get the process ready for `measure`, once it has imported its modules."""
    # Short-lived names make Python enlarge its table of interned strings once, by a megabyte.
    for number in range(200_000):
        sys.intern(f"name {number}")
    gc.collect()
    gc.freeze()  # so that a reading need not visit all that was imported


def measure() -> dict[str, int]:
    """Return the least of several readings, which leaves out the requests that are under way."""
    libc = ctypes.CDLL(None)
    libc.mallinfo2.restype = _MallocInfo
    least: dict[str, int] = {}
    for _ in range(_READINGS):
        for name, value in _read(libc).items():
            least[name] = min(value, least.get(name, value))
        time.sleep(_PAUSE)
    return least


def _read(libc: ctypes.CDLL) -> dict[str, int]:
    gc.collect()
    # The cache of attribute lookups keeps thousands of names alive, and takes long to fill.
    (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
    libc.malloc_trim(0)
    heap = libc.mallinfo2()
    resident_pages = int(Path("/proc/self/statm").read_text().split()[1])
    return {
        "heap": heap.uordblks + heap.hblkhd,
        "resident": resident_pages * os.sysconf("SC_PAGE_SIZE"),
        "objects": len(gc.get_objects()),
        "threads": len(list(Path("/proc/self/task").iterdir())),  # also librdkafka's
        "descriptors": len(list(Path("/proc/self/fd").iterdir())),
    }
