"""Four properties hold in each cell of the table.

1. What PyMongo completes, saferetry completes with the same result and the same stored data.
2. A retryable write or a handler in an application's loop is applied once.
3. No call sends without a pause.
4. Whenever `may_have_been_applied` is False, the data is unchanged.

A call that returns is compared with PyMongo on a healthy server. PyMongo therefore has to meet the
fault only in the cells in which saferetry has raised.
"""

import gc
from dataclasses import replace
from itertools import product

import pytest

from saferetry.errors import RetryRefusedError, may_have_been_applied
from tests.suites.never_worse.answers import count_answers, runs_applications_code, wrong_answers
from tests.suites.never_worse.cells import Cell, Site, run_cells
from tests.suites.never_worse.connections import CONNECTIONS
from tests.suites.never_worse.faults import (
    FAULTS,
    MOST_SENDS,
    lost_reply,
    no_server,
    overload,
    write_concern_errors,
)
from tests.suites.never_worse.operations import COLLECTION, OPERATIONS
from tests.support import random_name
from tests.support.sessions import abort_transactions

pytestmark = [
    pytest.mark.real_time,
    pytest.mark.slow,  # makes hundreds of calls
]

SAMPLE_STRIDE = 17  # a prime, so that it falls on other operations for each connection
RUNNERS = ["sync", "async"]
# These fail with PyMongo on a healthy server.
UNSUPPORTED = {
    ("encryption", "client_bulk_write"),
    ("raw documents", "client_bulk_write"),
    ("stable API", "distinct"),
}


@pytest.fixture(scope="session")
def site(mongod, admin, login):
    accounts = admin[random_name("table")][COLLECTION]
    accounts.create_index(["cell", "number"])
    yield Site(mongod.port, admin.server_info()["versionArray"][0], accounts, login)
    abort_transactions(admin)
    admin.drop_database(accounts.database)


@pytest.fixture(scope="session")
def healthy(site):
    """Returns the outcome of a cell's operation with PyMongo on a healthy server."""
    known = {}

    def outcome_of(cell):
        reference = replace(cell, caller="pymongo", runner="sync")
        if reference not in known:
            known.update(run_cells(site, [reference], None))
        assert known[reference].errors == [], reference
        return known[reference]

    return outcome_of


def cells_for(fault):
    """The library's code is written once for both runners, so they alternate along each list."""
    cells = []
    for (row, connection), (column, name) in product(enumerate(CONNECTIONS), enumerate(OPERATIONS)):
        operation = OPERATIONS[name]
        runner = RUNNERS[(row + column + FAULTS.index(fault)) % 2]
        if operation.is_write or fault is not write_concern_errors:
            cells.append(Cell(connection, name, "plain", runner))
            if operation.suits_handler:
                cells.append(Cell(connection, name, "handler", runner))
    return cells


def sample_for(fault):
    """Give each connection a plain bulk write, and one or two cells that vary with the fault."""
    cells = cells_for(fault)
    bulk_writes = [
        cell for cell in cells if (cell.operation, cell.caller) == ("bulk_write", "plain")
    ]
    return bulk_writes + cells[FAULTS.index(fault) :: SAMPLE_STRIDE]


def is_supported(cell, site):
    if cell.operation == "client_bulk_write" and site.major_version < 8:
        return False
    if cell.connection == "stable API" and site.major_version < 5:
        return False
    return (cell.connection, cell.operation) not in UNSUPPORTED


def violations(cell, fault, ours, pymongos, healthy):
    if not ours.has_met_fault:
        yield "has not met its fault"
    if ours.errors and not pymongos.errors:
        yield "raises where PyMongo completes"
    if not ours.errors and ours.result != healthy.result:
        yield f"returns {ours.result} instead of {healthy.result}"
    if must_be_applied(cell, fault, ours) and ours.documents != healthy.documents:
        stored = [(each["number"], each.get("balance")) for each in ours.documents]
        yield f"is not applied once: the numbers and balances are {stored}"
    # Outside a handler, `with_transaction` is PyMongo's own loop, which repeats a commit at once.
    if ours.sends > MOST_SENDS and (cell.operation, cell.caller) != ("with_transaction", "plain"):
        yield "sends without a pause"
    yield from wrong_answers(cell, ours)


def must_be_applied(cell, fault, outcome):
    if not outcome.errors:
        return True
    # The budget for overload alone is `maxAdaptiveRetries`, which the commands of a bulk write
    # share. The write can thus end partly applied, and its repetition must then be refused.
    if fault is overload and cell.operation == "bulk_write":
        return cell.is_safe_in_a_loop and not isinstance(outcome.errors[-1], RetryRefusedError)
    return cell.is_safe_in_a_loop


def check(site, healthy, cells, fault):
    cells = [cell for cell in cells if is_supported(cell, site)]
    # Or a collection would scan what earlier tests have left, and stall all cells for seconds.
    gc.collect()
    gc.freeze()
    ours = run_cells(site, cells, fault)
    twins = {cell: replace(cell, caller="pymongo") for cell in cells if ours[cell].errors}
    pymongos = run_cells(site, twins.values(), fault)

    found = [
        f"{cell}: {violation}; errors: {outcome.errors!r:.300}"
        for cell, outcome in ours.items()
        for violation in violations(
            cell, fault, outcome, pymongos.get(twins.get(cell)), healthy(cell)
        )
    ]
    print(f"{len(ours)} cells, of which {len(twins)} have raised; {count_answers(ours.values())}")
    if found:
        pytest.fail("\n".join(found), pytrace=False)


def check_without_server(site, cells):
    outcomes = run_cells(site, [cell for cell in cells if is_supported(cell, site)], no_server)
    found = []
    for cell, outcome in outcomes.items():
        problems = list(wrong_answers(cell, outcome))
        expected = [runs_applications_code(cell)]
        if list(map(may_have_been_applied, outcome.errors)) != expected:
            problems.append(f"does not answer {expected}")
        found += [f"{cell}: {problem}; errors: {outcome.errors!r:.300}" for problem in problems]
    print(f"{len(outcomes)} cells; {count_answers(outcomes.values())}")
    if found:
        pytest.fail("\n".join(found), pytrace=False)


def test_sample_knows_that_nothing_was_sent_without_a_server(site):
    check_without_server(site, sample_for(lost_reply))


@pytest.mark.whole_table
@pytest.mark.timeout(800)
def test_each_cell_knows_that_nothing_was_sent_without_a_server(site):
    check_without_server(site, cells_for(lost_reply))


@pytest.mark.parametrize("fault", FAULTS)
def test_sample_is_never_worse_than_pymongo(site, healthy, fault):
    check(site, healthy, sample_for(fault), fault)


@pytest.mark.whole_table
@pytest.mark.timeout(800)
@pytest.mark.parametrize("runner", RUNNERS)
@pytest.mark.parametrize("fault", FAULTS)
def test_no_cell_is_worse_than_pymongo(site, healthy, fault, runner):
    check(site, healthy, [cell for cell in cells_for(fault) if cell.runner == runner], fault)
