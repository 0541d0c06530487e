"""The stored after-commit calls as a queue. Claims need no leader, and only the server's clock."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from pymongo import ReturnDocument
from pymongo.results import DeleteResult, UpdateResult

from saferetry._base import backoff
from saferetry._base.steps import Steps
from saferetry._driver.types import Document
from saferetry._outbox.calls.functions import AfterCommitFunction
from saferetry._outbox.store import IS_WAITING_CALL, OutboxStore


class CallQueue:
    """The stored calls of these functions. Others wait for a process that knows them."""

    def __init__(self, store: OutboxStore, functions: Iterable[AfterCommitFunction]) -> None:
        self._collection = store.collection
        by_name = {function.name: function for function in functions}
        lease = _milliseconds_by_name({name: each.lease for name, each in by_name.items()})
        retry_for = _milliseconds_by_name({name: each.retry_for for name, each in by_name.items()})
        has_expired = {"$gt": ["$$NOW", {"$add": ["$first", retry_for]}]}
        self._is_due = {
            "app": store.app,
            **IS_WAITING_CALL,
            "$expr": {"$lte": ["$due", "$$NOW"]},
        }
        self._claim_or_park: list[Document] = [
            {"$set": {"first": {"$ifNull": ["$first", "$$NOW"]}}},
            {
                "$set": {
                    "attempts": {"$cond": [has_expired, "$attempts", {"$add": ["$attempts", 1]}]},
                    "due": {"$cond": [has_expired, "$$REMOVE", {"$add": ["$$NOW", lease]}]},
                    "parked": {"$cond": [has_expired, "$$NOW", "$$REMOVE"]},
                }
            },
        ]

    def claim(self, names: Sequence[str]) -> Steps[Document | None]:
        """Lease these functions' call that has been due longest, or park it, and return it.

        A call is parked if its time is up. Doing so at the claim also stops one that kills its
        process. The claim waits for the majority, so a failover cannot roll back the handler of a
        call that has run.

        With up to 200 functions, the server reads one document for a claim. With more, it reads all
        due calls. That is accepted, because so many functions are unlikely and cost only time.
        """
        call: Document | None = yield lambda: self._collection.find_one_and_update(
            {**self._is_due, "call": {"$in": list(names)}},
            self._claim_or_park,
            sort=[("due", 1)],
            return_document=ReturnDocument.AFTER,
        )
        return call

    def renew(self, call: Document, function: AfterCommitFunction) -> Steps[bool]:
        """Extend a call's lease, unless it has been claimed or parked since, and say if it was.

        The lease ends at least its own length before `retry_for` does. A call that hangs would
        otherwise be parked without a second attempt. A renewal never makes the call due earlier,
        because it can reach the server after the attempt has ended with a postponement.
        """
        lease = round(function.lease * 1000)
        latest = {"$add": ["$first", round(function.retry_for * 1000) - 2 * lease]}
        result: UpdateResult = yield lambda: self._collection.update_one(
            {**_if_still_claimed(call), "$expr": {"$lt": ["$$NOW", latest]}},
            [{"$set": {"due": {"$max": ["$due", {"$add": ["$$NOW", lease]}]}}}],
        )
        return bool(result.matched_count)

    def complete(self, call: Document) -> Steps[DeleteResult]:
        """Remove a call that has succeeded."""
        result: DeleteResult = yield lambda: self._collection.delete_one({"_id": call["_id"]})
        return result

    def postpone(
        self,
        call: Document,
        error: str,
        reason: str | None = None,
        *,
        at_least: float = 0.0,
        retry_for: float | None = None,
    ) -> Steps[bool]:
        """Schedule a failed call's next attempt, unless it has been claimed or parked since.

        Args:
            call: as it was claimed.
            error: the name of its error.
            reason: what is known about that error.
            at_least: the seconds to wait, if they are more than the backoff.
            retry_for: if given, do nothing if the wait would end later than this allows.

        Returns:
            Whether the attempt was scheduled.
        """
        seconds = max(at_least, backoff.AFTER_COMMIT_CALL.after(call["attempts"]))
        due = {"$add": ["$$NOW", round(seconds * 1000)]}
        query = _if_still_claimed(call)
        if retry_for is not None:
            latest = {"$add": ["$first", round(retry_for * 1000)]}
            query = {**query, "$expr": {"$lte": [due, latest]}}
        failure = {
            "error": {"$literal": error},
            "reason": "$$REMOVE" if reason is None else {"$literal": reason},
        }
        result: UpdateResult = yield lambda: self._collection.update_one(
            query, [{"$set": {"due": due, **failure}}]
        )
        return bool(result.matched_count)

    def park(self, call: Document, error: str, reason: str | None) -> Steps[Document | None]:
        """Park a failed call and return it, unless it has been claimed or parked since."""
        update: dict[str, dict[str, object]] = {
            "$currentDate": {"parked": True},
            "$set": {"error": error},
            "$unset": {"due": True},
        }
        if reason is None:
            update["$unset"]["reason"] = True
        else:
            update["$set"]["reason"] = reason
        parked: Document | None = yield lambda: self._collection.find_one_and_update(
            _if_still_claimed(call), update, return_document=ReturnDocument.AFTER
        )
        return parked


def _if_still_claimed(call: Document) -> Document:
    return {"_id": call["_id"], "attempts": call["attempts"], **IS_WAITING_CALL}


def _milliseconds_by_name(seconds: Mapping[str, float]) -> Document:
    """Return an expression that selects the duration for a call's function."""
    position = {"$indexOfArray": [{"$literal": list(seconds)}, "$call"]}
    return {"$arrayElemAt": [[round(each * 1000) for each in seconds.values()], position]}
