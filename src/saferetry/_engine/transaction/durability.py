"""Waiting until a majority of the members has what a handler has read."""

from collections.abc import Iterable
from contextlib import AbstractContextManager
from functools import partial

from pymongo.errors import OperationFailure
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference

from saferetry._base.error_codes import Code
from saferetry._base.steps import Steps
from saferetry._client.driver.timeouts import independent_timeout
from saferetry._client.driver.types import AnyClient, AnyCollection
from saferetry._client.retry.client_state import state_of

# The wait for the majority lasts one retry budget, within these bounds.
_MIN_WAIT = 2.0  # seconds; even a short budget must allow for ordinary replication lag
_MAX_WAIT = 20.0  # seconds; without a majority, a long budget would only delay the error


def majority_wait_seconds(client: AnyClient) -> float:
    """Return for how long one of saferetry's own operations waits for the majority."""
    budget = state_of(client).settings.handler_retry_ms / 1000
    return min(max(budget, _MIN_WAIT), _MAX_WAIT)


def majority_wait(client: AnyClient) -> AbstractContextManager[None]:
    """Return the timeout for a linearizable read, which would otherwise wait for ever."""
    return independent_timeout(majority_wait_seconds(client), at_least=1.0)


def linearizable(collection: AnyCollection) -> AnyCollection:
    """Return a collection whose reads wait until the majority has all that the primary has.

    A majority read misses a commit that is not replicated yet, or that is still prepared on its
    shard. A linearizable read waits for both, at the price of a replicated no-op write.
    """
    return collection.with_options(
        read_concern=ReadConcern("linearizable"), read_preference=ReadPreference.PRIMARY
    )


def wait_until_durable(client: AnyClient, full_names: Iterable[str]) -> Steps[None]:
    """Wait until the shards of these collections have majority-committed what they hold.

    A collection that the user may write but not read is left out.
    """
    for full_name in full_names:
        database, _, name = full_name.partition(".")
        collection = linearizable(client.get_database(database).get_collection(name))
        try:
            yield partial(collection.find_one, {}, {"_id": True})
        except OperationFailure as exc:
            if exc.code != Code.UNAUTHORIZED:
                raise
