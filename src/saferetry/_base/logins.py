"""Recognizes that MongoDB has rejected a process's credentials, and measures how long that lasts.

A process reads its secrets once, so after a rotation only a restart helps. A single rejection
proves nothing, because a server that is starting rejects valid credentials too.

The same holds for the signature of the cluster time, which a client sends with each command. It
keeps the latest time that it has seen, even if a restored cluster has never had that time's key.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from pymongo.errors import ConnectionFailure

from saferetry._base import clock
from saferetry._base.error_codes import (
    Code,
    certificate_problem,
    code_of,
    error_name,
    servers_own_words,
)

# Atlas has one code for all that its proxy refuses, and a connection whose user has been dropped
# gets the code of a missing privilege. Only their texts tell a login from the rest.
_LOGIN_TEXTS: dict[int | None, re.Pattern[str]] = {
    Code.ATLAS_ERROR: re.compile(r"bad auth|authentication failed", re.IGNORECASE),
    Code.UNAUTHORIZED: re.compile(r"requires authentication"),
}
# With these errors, a token service refuses a client's credentials or scope (RFC 6749, 5.2).
TOKEN_REFUSALS = ("invalid_client", "unauthorized_client", "invalid_grant", "invalid_scope")


def is_rejected_login(exc: BaseException) -> bool:
    """Return whether MongoDB does not accept the client's user and password."""
    code = code_of(exc)
    if code in _LOGIN_TEXTS:
        return _LOGIN_TEXTS[code].search(servers_own_words(exc)) is not None
    return code == Code.AUTHENTICATION_FAILED


def rejection_in(exc: BaseException) -> str | None:
    """Describe a rejected login, certificate or cluster time, without secrets; otherwise None."""
    if is_rejected_login(exc):
        return (
            f"MongoDB has rejected a login ({error_name(exc)}): check the user, password and "
            "authSource, and in a sharded cluster also that the config servers are up"
        )
    if code_of(exc) == Code.KEY_NOT_FOUND:
        return (
            f"MongoDB cannot verify this client's cluster time ({error_name(exc)}): if the "
            "cluster has been restored or replaced, restart this process"
        )
    if problem := certificate_problem(exc):
        return (
            f"the TLS handshake with MongoDB has failed ({problem}): check tlsCAFile and "
            "tlsCertificateKeyFile"
        )
    return None


def is_atlas_refusal(exc: BaseException) -> bool:
    """Return whether Atlas has refused something other than a login, such as a write."""
    return code_of(exc) == Code.ATLAS_ERROR and not is_rejected_login(exc)


def refusal_in(exc: BaseException) -> str | None:
    """Like `rejection_in`, but include whatever else Atlas refuses. For work that must be done."""
    if is_atlas_refusal(exc):
        return (
            f"Atlas has refused an operation ({error_name(exc)}): check the cluster's storage "
            "quota and the user's privileges"
        )
    return rejection_in(exc)


@dataclass(frozen=True, slots=True)
class Rejections:
    """An unbroken series of rejections. The times are those of `clock.monotonic`.

    Attributes:
        cause: describes the latest one.
    """

    cause: str
    first: float
    latest: float

    @property
    def seconds(self) -> float:
        """For how long the credentials are known to have been rejected."""
        return self.latest - self.first


def add_rejection(earlier: Rejections | None, cause: str) -> Rejections:
    """Return the series that a rejection at this moment continues or begins."""
    now = clock.monotonic()
    return Rejections(cause, first=now if earlier is None else earlier.first, latest=now)


def add_failure(
    earlier: Rejections | None,
    exc: BaseException,
    describe: Callable[[BaseException], str | None] = refusal_in,
) -> Rejections | None:
    """Return a loop's series after an attempt that has failed just now.

    A lack of connections leaves it as it is: after one thread's rejection, the driver closes its
    pool, and the others get no further than that. Any other error ends the series.

    Args:
        earlier: the series so far.
        exc: the attempt's error.
        describe: returns the cause if the error counts as a rejection.
    """
    if cause := describe(exc):
        return add_rejection(earlier, cause)
    return earlier if isinstance(exc, ConnectionFailure) else None
