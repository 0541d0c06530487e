"""The clock that all of saferetry reads, and waits on.

Call these through the module, as in `clock.monotonic()`, so that a test can replace them.
"""

import asyncio
import datetime as dt
import time
from collections.abc import Awaitable, Callable

# All take and return seconds.
monotonic: Callable[[], float] = time.monotonic
since_epoch: Callable[[], float] = time.time
sleep: Callable[[float], None] = time.sleep
sleep_async: Callable[[float], Awaitable[None]] = asyncio.sleep

# For the tables of modules that load on first use. That may be in a test in which freezegun has
# replaced these classes in every module, though not inside a tuple. A datetime is also a date, so
# it comes first.
DATE_TYPES = (dt.datetime, dt.date)
