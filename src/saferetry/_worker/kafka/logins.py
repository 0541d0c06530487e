"""Tells a login that Kafka rejects from a token service that is down, which is an outage."""

import logging
import math
import re
from collections.abc import Callable, Mapping
from typing import cast

from confluent_kafka import KafkaError

from saferetry._base import clock
from saferetry._base.log_limit import Throttle
from saferetry._base.logins import TOKEN_REFUSALS, Rejections, add_rejection
from saferetry._worker.kafka.clients import with_callback

# All durations are in seconds.
# librdkafka reports no successful login. It does keep reconnecting after a rejected one, and
# reports that at least every 30 s, so a longer silence ends a series of rejections.
_SILENCE = 45.0
_ROUTINE = 3.0  # for which a broker that is starting may reject a valid login
_PROBE_INTERVAL = 10.0  # between two logins that only show whether any broker accepts one
_WARNING_INTERVAL = 600.0

# librdkafka has one code for all that can go wrong in a login, and one for TLS.
_TOKEN_FAILURE = "Failed to acquire SASL OAUTHBEARER token"  # noqa: S105 - the start of a message
_REJECTED_CLIENT = re.compile("|".join(TOKEN_REFUSALS))
_REFUSED_HANDSHAKE = re.compile(r"certificate|alert")  # and not merely cut off
# These alerts concern the server itself, whatever the client has sent (RFC 8446, 6.1 and 6.2).
_SERVERS_TROUBLE = re.compile(r"alert (internal error|user cancell?ed)")
# Under TLS 1.3, the verdict on a client's certificate follows the handshake (RFC 8446, 4.4.2.4).
_REFUSED_CERTIFICATE = re.compile(r"alert (\w+ )?certificate|alert unknown ca")
_LOST_CONNECTION = "Local: "  # begins the description of each of librdkafka's own errors

_log = logging.getLogger("saferetry")


def is_token_outage(error: KafkaError) -> bool:
    """Return whether no token could be fetched, although its service has not refused the client."""
    return _TOKEN_FAILURE in error.str() and not _REJECTED_CLIENT.search(error.str())


def is_rejection(error: KafkaError) -> bool:
    """Return whether a server that is up has refused the login, or either side a certificate."""
    if error.code() == KafkaError._AUTHENTICATION:
        return not is_token_outage(error) and _LOST_CONNECTION not in error.str()
    if error.code() == KafkaError._TRANSPORT:
        return _REFUSED_CERTIFICATE.search(error.str()) is not None
    if error.code() != KafkaError._SSL or _SERVERS_TROUBLE.search(error.str()):
        return False
    return _REFUSED_HANDSHAKE.search(error.str()) is not None


class KafkaLogins:
    """Follows the logins of all Kafka clients of a run. Thread-safe.

    Each client has connections of its own, so one can be locked out while the others still work.
    But a rejection may also be that of one broker, with which no restart would help.

    Args:
        app: The app's name.
        is_accepted: Logs in with a new client, and returns whether any broker has accepted it.
    """

    def __init__(self, app: str, is_accepted: Callable[[], bool] = lambda: False) -> None:
        self._app = app
        self._is_accepted = is_accepted
        self._next_probe = -math.inf
        self._warnings = Throttle(_WARNING_INTERVAL)
        self._was_accepted = False
        self._rejections: Rejections | None = None
        self._token_failed_at = -math.inf

    def observe(self, settings: Mapping[str, object]) -> dict[str, object]:
        """Return the settings with the callbacks through which their clients report here."""
        observed = with_callback(settings, "error_cb", self._on_error)
        if callable(fetch := settings.get("oauth_cb")):
            observed["oauth_cb"] = self._observing(cast("Callable[[str], object]", fetch))
        return observed

    def rejections(self) -> list[Rejections]:
        """Return the series that is going on, unless it is routine or a broker accepts the login.

        This may block for seconds, and is for one thread only.
        """
        series = self._current()
        if series is None or series.seconds < _ROUTINE:
            return []
        if clock.monotonic() >= self._next_probe:
            self._was_accepted = self._is_accepted()
            self._next_probe = clock.monotonic() + _PROBE_INTERVAL
        if not self._was_accepted:
            return [series]
        self._rejections = None
        if self._warnings.admit():
            _log.warning("%s goes on, as another broker accepts it: %s", self._app, series.cause)
        return []

    def _current(self) -> Rejections | None:
        series = self._rejections
        return None if series is None or clock.monotonic() - series.latest > _SILENCE else series

    def _on_error(self, error: KafkaError) -> None:
        if is_token_outage(error):
            self._on_token_outage("the request has failed")
        # Without a new token, a client goes on presenting its expired one.
        elif is_rejection(error) and clock.monotonic() - self._token_failed_at > _SILENCE:
            cause = f"the login to Kafka has failed ({error.str()})"
            self._rejections = add_rejection(self._current(), cause)

    def _observing(self, fetch: Callable[[str], object]) -> Callable[[str], object]:
        def fetch_token(config: str) -> object:
            try:
                return fetch(config)
            except Exception as exc:  # confluent-kafka discards it, and calls again after 10 s
                self._on_token_outage(f"oauth_cb has raised {type(exc).__name__}")
                raise

        return fetch_token

    def _on_token_outage(self, cause: str) -> None:
        now = clock.monotonic()
        if now - self._token_failed_at > _SILENCE:
            _log.warning("%s gets no token for Kafka, and keeps trying: %s", self._app, cause)
        self._token_failed_at = now
        self._rejections = None
