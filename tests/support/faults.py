"""Fails a test whose fault has never fired, because it has then tested a healthy server.

The proxy and the failpoints report here. Each kind of fault that a test's body sets up must fire at
least once, so a test may set the same failpoint on two routers although it reaches only one. A test
that needs several hits, or whose fault is set up before its body runs, must count them itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

_expected: set[str] = set()
_fired: set[str] = set()


def expect(kind: str) -> None:
    """Note that the running test has set up a fault of this kind."""
    _expected.add(kind)


def note_fired(kind: str) -> None:
    """Note that a fault of this kind has struck. Any thread may call this."""
    _fired.add(kind)


def allow_unfired() -> None:
    """Exempt the faults so far, in a test that rightly never sends the faulted command."""
    _expected.clear()


@contextmanager
def required_to_fire() -> Iterator[None]:
    """Fail if the block ends normally, but a kind of fault that it has set up has not fired."""
    _expected.clear()
    _fired.clear()
    yield
    if unfired := _expected - _fired:
        pytest.fail(
            f"{' and '.join(sorted(unfired))} never fired, so the test has not met its fault. "
            "If that is intended, end the test with tests.support.faults.allow_unfired()",
            pytrace=False,
        )
