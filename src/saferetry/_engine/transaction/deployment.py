"""What handlers and the outbox need from a client's servers, apart from PyMongo's API."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from bson import Timestamp

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient
from saferetry._client.retry.client_state import ClientState, state_of
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.transaction import ServerTransaction


class Deployment:
    """A replica set or sharded cluster. A client with other storage brings a subclass.

    Attributes:
        scope: tells deployments apart that are known to share no data. Two MongoDB clients may
            reach the same servers by different names, so they all have the same scope.
        has_round_trips: whether each statement waits for a server, so that buffering saves time.
        has_clock: whether an update can use the server's time.
    """

    scope = ""
    has_round_trips = True
    has_clock = True

    def new_transaction(
        self,
        client: AnyClient,
        label: CallLabel,
        budget: RetryBudget,
        is_completed_elsewhere: Callable[[], Steps[bool]],
    ) -> Transaction:
        """Return the transaction for one attempt; the arguments are `ServerTransaction`'s."""
        return ServerTransaction(client, label, budget, is_completed_elsewhere)

    def insert_timestamp(self) -> Timestamp:
        """Return the value for a top-level field that is to hold the time of its insert."""
        return Timestamp(0, 0)  # the server replaces it with its logical clock

    def insert_order(self, field: str) -> list[tuple[str, int]] | None:
        """Return the `sort` for the oldest document first, given the field with that timestamp."""
        return [(field, 1)]

    def substitute_key(self, _arguments: Mapping[str, object], /) -> str | None:
        """Return a key for a direct call of a topic's handler, or None to derive it as usual.

        Lasting data needs the message's own position, or a redelivery would take effect again.
        """
        return None


_MONGODB = Deployment()


@dataclass(slots=True, kw_only=True)
class DeployedState(ClientState):
    """The state of a client whose storage is not MongoDB."""

    deployment: Deployment


def deployment_of(client: AnyClient) -> Deployment:
    """Return the deployment behind a saferetry client."""
    state = state_of(client)
    return state.deployment if isinstance(state, DeployedState) else _MONGODB
