"""Runs cells side by side, each with its own thread, proxy, client and documents."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace

import pymongo
from pymongo import ReadPreference
from pymongo.asynchronous import client_session as async_sessions
from pymongo.errors import ConnectionFailure
from pymongo.synchronous import client_session as sync_sessions

import saferetry
from tests.suites.never_worse.connections import CONNECTIONS, short_timeout
from tests.suites.never_worse.faults import OUTAGE, election, no_server
from tests.suites.never_worse.operations import (
    COLLECTION,
    COMPARABLE,
    OPERATIONS,
    initial_documents,
)
from tests.suites.never_worse.proxy import CellProxy
from tests.support import PATIENCE, eventually, random_name
from tests.support.driving import Api, done

TRIES = 12  # of the application's loop; without the driver's retries, each rejection takes one
# More cells would compete for the processor until their short timeouts expire.
CELLS_AT_ONCE = 100
# The cells that connect within this many seconds share an election. A busy machine thus holds more
# elections instead of longer ones, which would outlast the retry budget.
GATHERING = 3.0


@dataclass(frozen=True)
class Site:
    """The server, the shared collection on a plain client, and a user's credentials."""

    port: int
    major_version: int
    accounts: pymongo.collection.Collection
    login: dict


@dataclass(frozen=True)
class Cell:
    connection: str
    operation: str
    caller: str  # "plain", "handler", or "pymongo" for a plain call without saferetry
    runner: str  # "sync" or "async"

    def __str__(self):
        return f"{self.connection} / {self.operation} / {self.caller} / {self.runner}"

    @property
    def is_safe_in_a_loop(self):
        """Whether it is a write that saferetry promises to apply once."""
        operation = OPERATIONS[self.operation]
        if self.caller == "plain":
            return operation.is_retryable_write and CONNECTIONS[self.connection].resends
        return self.caller == "handler" and operation.is_write


@dataclass
class Outcome:
    """What a cell has observed.

    Attributes:
        errors: What its calls have raised.
        has_sent: For each of these calls, whether the proxy has seen a statement or a commit.
        result: The `repr` of what the last call has returned, which shows the types too.
        initial: What is stored at first.
        documents: What is stored in the end.
        sends: How often the first call has sent its most repeated command.
        has_met_fault: Whether the proxy has injected anything.
    """

    errors: list = field(default_factory=list)
    has_sent: list = field(default_factory=list)
    result: str | None = None
    initial: list | None = None
    documents: list | None = None
    sends: int = 0
    has_met_fault: bool = False


class Run:
    """One run of a cell. It connects, waits for `may_call`, and makes its calls."""

    def __init__(self, site, cell, fault):
        self.proxy = CellProxy(site.port)
        self.is_connected = threading.Event()
        self.may_call = threading.Event()
        self._site = site
        self._cell = cell
        self._fault = fault
        self._connection = CONNECTIONS[cell.connection]
        self._tries = TRIES if cell.is_safe_in_a_loop else 1
        if fault is no_server:
            self._prepare_for_no_server()
        self._api = Api(cell.runner)
        self._own = {"cell": random_name("cell")}

    @property
    def has_met_outage(self):
        """Whether its proxy has gone down, or never will."""
        return self.proxy.has_gone_down or self.future.done()

    def start(self, threads):
        """Return once the cell has connected, so that a busy machine starts cells more slowly."""
        self.future = threads.submit(self._run_in_thread)
        self.future.add_done_callback(lambda _: self.is_connected.set())
        self.is_connected.wait()

    def _prepare_for_no_server(self):
        self.proxy.go_down()
        self._tries = 1
        self._connection = self._connection.impatient()
        if self._cell.operation == "with_transaction":  # which would try for two minutes
            self._connection = replace(self._connection, block=short_timeout)

    def _read_documents(self):
        return self._site.accounts.find(self._own, COMPARABLE, sort=["number"]).to_list()

    def _run_in_thread(self):
        self._site.accounts.insert_many(initial_documents(self._own))
        initial = self._read_documents()
        with self.proxy:
            run = self._api.function(self._run)
            outcome = asyncio.run(run()) if self._api.is_async else run()
        outcome.initial = initial
        outcome.documents = self._read_documents()
        outcome.has_met_fault = self.proxy.has_injected
        return outcome

    async def _run(self):
        client = self._new_client()
        try:
            if self._fault is not no_server:
                with suppress(ConnectionFailure):  # the call would connect too, but in its own time
                    await done(client.admin.command("ping"))
            call = self._new_call(client)
            self.is_connected.set()
            self.may_call.wait()
            self.proxy.fault = self._fault
            return await self._loop(call)
        finally:
            await done(client.close())

    def _new_client(self):
        connection = self._connection
        options = connection.options | (self._site.login if connection.logs_in else {})
        library = pymongo if self._cell.caller == "pymongo" else saferetry
        if library is saferetry:
            options["saferetry"] = saferetry.Settings(**connection.settings)
        client_class = library.AsyncMongoClient if self._api.is_async else library.MongoClient
        return client_class(connection.uri(self.proxy.port), **options)

    def _new_session(self, client):
        if self._connection.session is None:
            return None
        sessions = async_sessions if self._api.is_async else sync_sessions
        options = sessions.TransactionOptions(**self._connection.session)
        return client.start_session(default_transaction_options=options)

    def _new_call(self, client):
        database = client[self._site.accounts.database.name]
        operation = OPERATIONS[self._cell.operation]
        session = self._new_session(client)

        async def work(key):
            return repr(await operation.run(database[COLLECTION], self._own, session))

        call = self._api.function(work)
        if self._cell.caller == "handler":
            app = saferetry.App(self._own["cell"], client, database=database.name)
            return app.once(key="key")(call)
        return call

    async def _loop(self, call):
        """Call as an application does that repeats a write after any error."""
        outcome = Outcome()
        for _ in range(self._tries):
            earlier_sends = self.proxy.all_sends
            try:
                with self._connection.block():
                    outcome.result = await done(call("the only key"))
                break
            except Exception as exc:  # noqa: BLE001 - the properties judge it
                outcome.errors.append(exc)
                outcome.has_sent.append(self.proxy.all_sends > earlier_sends)
            finally:
                outcome.sends = outcome.sends or self.proxy.most_sends
        return outcome


def run_cells(site, cells, fault):
    """Return the outcome of each cell under a fault, or on a healthy server for None."""
    runs = {cell: Run(site, cell, fault) for cell in cells}
    waiting = list(runs.values())
    if fault is election:
        while waiting:
            run_through_election(site, waiting)
    else:
        with ThreadPoolExecutor(CELLS_AT_ONCE) as threads:
            for run in waiting:
                run.may_call.set()
                run.start(threads)
    return {cell: run.future.result() for cell, run in runs.items()}


def connect_some(waiting, threads):
    """Remove some runs from the list, and let them call once they have all connected."""
    runs = []
    until = time.monotonic() + GATHERING
    with ExitStack() as afterwards:
        while waiting and len(runs) < CELLS_AT_ONCE and time.monotonic() < until:
            run = waiting.pop()
            afterwards.callback(run.may_call.set)
            run.start(threads)
            runs.append(run)
    return runs


def run_through_election(site, waiting):
    """Once the next cells have lost their primary, leave the set without one, and elect it anew."""
    admin = site.accounts.database.client.admin
    with ThreadPoolExecutor(CELLS_AT_ONCE) as threads:
        runs = connect_some(waiting, threads)
        with suppress(AssertionError):  # one late cell must not lengthen the outage of the others
            eventually(lambda: all(run.has_met_outage for run in runs), GATHERING)
        admin.command("replSetStepDown", int(PATIENCE), force=True)
        for run in runs:
            run.proxy.recover()
        time.sleep(OUTAGE)
        admin.command("replSetFreeze", 0, read_preference=ReadPreference.NEAREST)
        eventually(lambda: end_outages(runs))


def end_outages(runs):
    """Reconnect the cells whose proxies went down late, and return whether none is still to."""
    ended = [run for run in runs if run.has_met_outage]
    for run in ended:
        run.proxy.recover()
    return len(ended) == len(runs)
