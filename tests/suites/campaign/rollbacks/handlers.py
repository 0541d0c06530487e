"""A handler that pays an order unless a rival has taken it, and the oracle for its cases.

The rival writes with `w=1` and never retries, so its write is stored in the end if and only if it
became durable. Only then may the handler's final word be that it declines or fails.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from pymongo.errors import DuplicateKeyError, PyMongoError

from tests.suites.campaign.awaiting import resolve
from tests.suites.campaign.rollbacks.plans import HandlerCase

HOT_COLLECTION = "spread"


class DeclinedError(Exception):
    """The handler's own error."""


def hot_id(batch: str, number: int) -> str:
    return f"{batch}/hot/{number}"


@dataclass(slots=True)
class HandlerRun:
    """The run of a case.

    Attributes:
        batch: The name of its batch.
        is_transactional: False for a message of a topic with `transaction=False`.
        reports: The final word of each caller, of the consumer or of the redrive: "paid",
            "declined", "failed", or "handled" for a success without a result.
        on_failure_calls: What `on_failure` was called with, whether or not it committed.
        errors: The names of the errors after which it was delivered again.
    """

    case: HandlerCase
    batch: str
    is_transactional: bool
    reports: list[str] = field(default_factory=list)
    on_failure_calls: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def initial_documents(self) -> list[dict]:
        return [{"_id": self._id("order"), "state": "open"}]

    async def handle(self, database) -> str | None:
        """Be the handler."""
        case = self.case
        collection = database[case.collection]
        if not self.is_transactional:
            # It runs at least once, so its only write is one that cannot take effect twice.
            await self._insert_claim(collection)
            return None
        if not await self._take_order(collection):
            if case.raises:
                raise DeclinedError
            return "declined" if case.has_result else None
        await self._count(collection, self._id("payments"))
        if case.hot_document is not None:
            await self._count(database[HOT_COLLECTION], hot_id(self.batch, case.hot_document))
        if case.is_invalid:
            raise DeclinedError
        return "paid" if case.has_result else None

    async def handle_failure(self, database, exception: Exception) -> str:
        """Be its `on_failure`."""
        self.on_failure_calls.append(type(exception).__name__)
        await self._count(database[self.case.collection], self._id("failures"))
        return "failed"

    def compete(self, database) -> None:
        """Be the rival."""
        collection = database[self.case.collection]
        with suppress(PyMongoError):
            if self.case.guard == "insert" or not self.is_transactional:
                collection.insert_one({"_id": self._id("claim"), "state": "taken"})
            else:
                query = {"_id": self._id("order"), "state": "open"}
                collection.update_one(query, {"$set": {"state": "taken"}})

    def count_in(self, stored: Mapping[str, dict], name: str) -> int:
        """Return how often the handler ("payments") or `on_failure` ("failures") took effect."""
        return stored.get(self._id(name), {}).get("n", 0)

    def find_problem(self, stored: Mapping[str, dict]) -> str | None:
        """Name the way in which the stored documents contradict the reports, if they do."""
        case = self.case
        if not self.reports:
            return "never finished"
        if not self.is_transactional:
            return None if self._id("claim") in stored else "passed, but its write is lost"

        payments = self.count_in(stored, "payments")
        failures = self.count_in(stored, "failures")
        states = {stored.get(self._id(name), {}).get("state") for name in ("order", "claim")}
        is_taken = "taken" in states and case.guard != "none"
        has_failed = "failed" in self.reports or bool(self.on_failure_calls)
        if payments > 1 or failures > 1:
            return "took effect twice"
        if ("paid" in states) != bool(payments):
            return "took effect in part"
        if payments:
            if has_failed:
                return "failed although it took effect"
            is_right = not case.is_invalid and "declined" not in self.reports
            return None if is_right else "took effect against its report"
        if "paid" in self.reports:
            return "reported a payment that is lost"
        if has_failed and not (case.is_invalid or (is_taken and case.raises)):
            return "failed without a durable cause"
        if self.on_failure_calls and not failures:
            return "the write of on_failure is lost"
        if not has_failed and not (is_taken and not case.raises):
            return "passed without effect or durable cause"
        return None

    async def _take_order(self, collection) -> bool:
        order = {"_id": self._id("order")}
        payment = {"$set": {"state": "paid"}}
        match self.case.guard:
            case "insert":
                return await self._insert_claim(collection)
            case "update":
                result = await resolve(collection.update_one({**order, "state": "open"}, payment))
                return bool(result.matched_count)
            case "read" if (await resolve(collection.find_one(order)))["state"] != "open":
                return False
        await resolve(collection.update_one(order, payment))
        return True

    async def _insert_claim(self, collection) -> bool:
        try:
            await resolve(collection.insert_one({"_id": self._id("claim"), "state": "paid"}))
        except DuplicateKeyError:
            if self.case.raises:
                raise
            return False
        return True

    @staticmethod
    async def _count(collection, document_id: str) -> None:
        await resolve(collection.update_one({"_id": document_id}, {"$inc": {"n": 1}}, upsert=True))

    def _id(self, name: str) -> str:
        return f"{self.batch}/{self.case.number}/{name}"
