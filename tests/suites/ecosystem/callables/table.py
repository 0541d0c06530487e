"""Calls each handler through each route and then directly, with one key for both calls."""

import itertools
import json
import traceback

from saferetry.testing import make_message
from tests.suites.ecosystem.callables import ledger
from tests.suites.ecosystem.callables.routes import ROUTES

OFFSETS = itertools.count()


def outcome_of(route, target, key):
    job = make_message(key, offset=next(OFFSETS)) if "topic" in key else key
    error = ""
    try:
        route(target, job)
        assert ledger.entries.find_one({"key": key}), "the route has not called the handler"
        target(job)
    except Exception:  # noqa: BLE001 - it is the outcome
        error = traceback.format_exc()
    return {"applied": ledger.entries.count_documents({"key": key}), "error": error}


def print_outcomes(targets_by_place):
    outcomes = {name: {} for name in ROUTES}
    for name, route in ROUTES.items():
        for place, targets in targets_by_place.items():
            for kind, target in targets.items():
                cell = f"{kind}, {place}"
                outcomes[name][cell] = outcome_of(route, target, f"{name}, {cell}")
    print(json.dumps(outcomes))
