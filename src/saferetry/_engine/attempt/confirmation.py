"""When a failed attempt counts, for decorated calls, Kafka messages and redrives alike.

A handler can fail because of what it has read: a write that a failover is about to roll back, or
the effects of its own earlier commit, whose reply was lost. A failure therefore counts only if

1. through mongos, its reads have proved durable on their shards (`Transaction.confirm_reads`),
2. a linearizable lookup, which waits for the majority, finds the work incomplete, and
3. on a replica set, that lookup was answered by the primary that the handler had used.
"""

from saferetry._base.steps import Steps
from saferetry._client.driver.topology import election_id_of, has_failed_over
from saferetry._client.driver.types import AnyClient, Document
from saferetry._engine.attempt.model import AlreadyCompletedError, Completion, Failed, Outcome
from saferetry._engine.transaction.durability import majority_wait


def needs_confirmation(outcome: Outcome) -> bool:
    """Return whether an attempt has ended because of something that may not be durable yet."""
    error = getattr(outcome, "error", None)
    return isinstance(outcome, Failed) or isinstance(error, AlreadyCompletedError)


class Confirmation:
    """Checks the outcome of one attempt. Create it before the attempt starts."""

    def __init__(self, client: AnyClient, completion: Completion) -> None:
        self._client = client
        self._completion = completion
        self._election_id = election_id_of(client)

    def look_up(self) -> Steps[Document | None]:
        """Return the record of the work, waiting for a commit that is under way.

        Raises:
            AlreadyCompletedError: the work is complete, and the store keeps no record for it.
            PyMongoError: it is unknown whether the work is complete.
        """
        with majority_wait(self._client):
            return (yield from self._completion.find_linearizable())

    def overturns(self, outcome: Outcome) -> bool:
        """Return, after `look_up`, whether a failure may rest on data that was rolled back."""
        return isinstance(outcome, Failed) and has_failed_over(self._client, self._election_id)
