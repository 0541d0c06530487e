"""Finds the queries that read more as a collection grows, with MongoDB's profiler."""

import datetime as dt
from contextlib import contextmanager

BALLAST = 300  # documents of each kind that no query asks for
LIMIT = BALLAST // 2  # choosing a plan reads a few of them
PAST = dt.datetime(2000, 1, 1, tzinfo=dt.UTC)


@contextmanager
def profiled(database, app_name="shop"):
    """Provide a list, which gets the operations on saferetry's collections after the block."""
    operations = []
    database.system.profile.drop()
    database.create_collection("system.profile", capped=True, size=2**26)
    database.command("profile", 2)
    try:
        yield operations
    finally:
        database.command("profile", 0)
    operations += database.system.profile.find(
        {
            "ns": {"$regex": r"\.saferetry_"},
            "appName": {"$regex": f"^{app_name}"},
            "docsExamined": {"$exists": True},
        }
    )


def excess(operations, *counters):
    """Return the plan and command of each operation that has read the ballast."""
    return [
        (each["planSummary"], counter, each[counter], each["command"])
        for each in operations
        for counter in counters
        if each.get(counter, 0) > LIMIT
    ]
