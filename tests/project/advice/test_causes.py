"""Where an outage of MongoDB looks like the user's mistake, the advice names both causes."""

import pytest
from pymongo.errors import OperationFailure

from saferetry._base.logins import rejection_in
from saferetry._base.steps import run
from saferetry._worker.consumer.offsets.in_flight import InFlight, note_in_flight
from saferetry._worker.consumer.offsets.streak import FailureStreak
from tests.tools.cli.inspected import expose
from tests.tools.cli.shop_commands import store_offset
from tests.tools.cli.status_reports import add_handler, app, database, status

__all__ = ["app", "database", "expose"]


@pytest.mark.parametrize("kind", ["message_stuck", "failure_streak"])
def test_status_says_to_check_mongodb_before_a_skip(shop, app, database, kind):
    add_handler(shop, app)
    store = store_offset(shop, 0)
    run(note_in_flight(database.saferetry_progress, store, 0, InFlight(seconds=400, limit=300)))
    run(FailureStreak(database.saferetry_progress, app.name, shop.name).count(0, 0, 1))
    remedies = status(shop, "--json")["problems"][kind]["remedies"]
    (advice,) = [each["advice"] for each in remedies if "skip" in (each["command"] or "")]
    assert advice.startswith("Check MongoDB first")


def test_a_rejected_login_names_the_config_servers_beside_the_password():
    advice = rejection_in(OperationFailure("Authentication failed.", 18))
    assert "password" in advice
    assert "config servers" in advice
