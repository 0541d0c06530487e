"""Forced step-downs and elections."""

from pymongo import ReadPreference
from pymongo.errors import OperationFailure

from saferetry._base.error_codes import Code
from tests.support import eventually


def step_down_briefly(admin):
    """Step the primary down for one second.

    The server waits for its lock no longer than that period, so a busy one can refuse.
    """

    def has_stepped_down():
        try:
            admin.admin.command("replSetStepDown", 1, force=True)
        except OperationFailure as exc:
            if exc.code != Code.LOCK_TIMEOUT:
                raise
            return False
        return True

    eventually(has_stepped_down)


def hold_election(admin):
    """Step the only member down and wait until it is primary again, in a new term."""
    admin.admin.command("replSetStepDown", 60, force=True)
    admin.admin.command("replSetFreeze", 0, read_preference=ReadPreference.NEAREST)
    eventually(lambda: admin.admin.command("hello")["isWritablePrimary"])
