"""Fails a test whose fault has never fired, because it has then tested a healthy server.

The proxy and the failpoints report here. Each kind of fault that a test or its fixtures set up must
fire at least once, so a test may set the same failpoint on two routers although it reaches only
one. A test that needs several hits must count them itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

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


def reset() -> None:
    """Forget the faults of the previous test."""
    _expected.clear()
    _fired.clear()


@contextmanager
def required_to_fire() -> Iterator[None]:
    """Fail if the block ends normally, but a kind of fault that was set up has not fired."""
    try:
        yield
        unfired = _expected - _fired
    finally:
        _expected.clear()
    if unfired:
        pytest.fail(
            f"{' and '.join(sorted(unfired))} never fired, so the test has not met its fault. "
            "If that is intended, end the test with tests.support.faults.allow_unfired()",
            pytrace=False,
        )


def check_for(item: pytest.Item) -> AbstractContextManager[None]:
    """Return `required_to_fire`, unless the test is exempt.

    The workers of a parallel run compete for the cores, so a correct test's short deadline can pass
    before the faulted command is sent. Only there, a test with that marker is exempt.
    """
    is_parallel = hasattr(item.config, "workerinput")
    is_exempt = is_parallel and item.get_closest_marker("deadline_may_pass_first")
    return nullcontext() if is_exempt else required_to_fire()
