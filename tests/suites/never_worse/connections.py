"""The ways in which programs connect.

They cover each of PyMongo's client options that could affect a retry, with these exceptions:

- The proxy must read the traffic, which rules out TLS, and needs a reply, which rules out `w=0`.
- `loadBalanced` needs mongos. The options that choose among servers, such as `localThresholdMS`,
  `maxStalenessSeconds`, `srvMaxHosts` and `enableOverloadRetargeting`, need several members.
- SCRAM stands for all logins, and zlib for all compressors.

PyMongo's sessions have no `timeoutMS`. Their only timeout is `max_commit_time_ms`.
"""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from decimal import Decimal

import pymongo
from bson.codec_options import TypeDecoder, TypeRegistry
from bson.decimal128 import Decimal128
from bson.raw_bson import RawBSONDocument
from bson.son import SON
from pymongo.server_api import ServerApi

from saferetry.kafka import Budget, PollBudget
from tests.suites.never_worse.faults import OUTAGE
from tests.support import PATIENCE
from tests.support.encryption import auto_encryption
from tests.support.srv import SrvName

SHORT_MS = int(1000 * (OUTAGE - 2))  # an election and a slow command outlast it
LONG_MS = int(1000 * PATIENCE)  # no fault outlasts it
IMPATIENT_MS = 100
POLL_LIMITS = {"max_poll_interval_ms": 300_000, "max_poll_records": 500}


def replica_set_uri(port):
    return f"mongodb://127.0.0.1:{port}/?replicaSet=rs0"


def long_timeout():
    return pymongo.timeout(PATIENCE)


def short_timeout():
    return pymongo.timeout(IMPATIENT_MS / 1000)


def share_of_a_full_poll():
    budget = PollBudget(**POLL_LIMITS)
    budget.start()
    return budget()


class DecimalDecoder(TypeDecoder):
    bson_type = Decimal128

    def transform_bson(self, value):
        return Decimal(str(value))


@dataclass(frozen=True)
class Connection:
    """One way of connecting.

    Attributes:
        options: The client's arguments.
        settings: saferetry's settings.
        uri: Returns the connection string for a port.
        block: Returns the context of each call.
        session: The transaction options of the session that each call gets, or None for none.
        logs_in: Whether the client authenticates.
        resends: Whether saferetry promises to resend a write outside a handler.
    """

    options: dict = field(default_factory=dict)
    settings: dict = field(default_factory=dict)
    uri: Callable = replica_set_uri
    block: Callable = nullcontext
    session: dict | None = None
    logs_in: bool = False
    resends: bool = True

    def impatient(self):
        """Return the same way of connecting, but with waits that soon end if no server is found."""
        options = self.options | {"serverSelectionTimeoutMS": IMPATIENT_MS}
        if options.get("timeoutMS"):
            options["timeoutMS"] = IMPATIENT_MS
        settings = self.settings | {"handler_retry_ms": IMPATIENT_MS}
        block = short_timeout if self.block is long_timeout else self.block
        return replace(self, options=options, settings=settings, block=block)


CONNECTIONS = {
    "defaults": Connection(),
    # The driver's timeouts.
    "timeoutMS": Connection({"timeoutMS": LONG_MS}),
    "timeoutMS=0": Connection({"timeoutMS": 0}),
    "pymongo.timeout": Connection({"socketTimeoutMS": SHORT_MS}, block=long_timeout),
    "socketTimeoutMS": Connection({"socketTimeoutMS": SHORT_MS}),
    "serverSelectionTimeoutMS": Connection(
        {"serverSelectionTimeoutMS": SHORT_MS, "connectTimeoutMS": SHORT_MS}
    ),
    "session": Connection(
        {"serverSelectionTimeoutMS": SHORT_MS}, session={"max_commit_time_ms": LONG_MS}
    ),
    "session and timeoutMS": Connection({"timeoutMS": LONG_MS}, session={}),
    # The driver's other options.
    "small pool": Connection(
        {
            "maxPoolSize": 1,
            "minPoolSize": 1,
            "maxConnecting": 1,
            "maxIdleTimeMS": SHORT_MS,
            "waitQueueTimeoutMS": SHORT_MS,
        }
    ),
    "strong concerns": Connection(
        {"w": "majority", "journal": True, "wTimeoutMS": LONG_MS, "readConcernLevel": "majority"}
    ),
    "weak concerns": Connection({"w": 1, "readPreference": "secondaryPreferred"}),
    "codecs": Connection(
        {
            "document_class": SON,
            "tz_aware": True,
            "uuidRepresentation": "standard",
            "datetime_conversion": "DATETIME_MS",
            "unicode_decode_error_handler": "replace",
            "type_registry": TypeRegistry([DecimalDecoder()]),
        }
    ),
    "raw documents": Connection({"document_class": RawBSONDocument}),
    "no retries": Connection({"retryWrites": False, "retryReads": False}, resends=False),
    "direct connection": Connection(
        {"directConnection": True, "serverMonitoringMode": "poll", "maxAdaptiveRetries": 1}
    ),
    "SRV name": Connection(
        {"compressors": "zlib"},
        uri=lambda port: SrvName(port, txt="replicaSet=rs0").uri,
        logs_in=True,
    ),
    "stable API": Connection({"server_api": ServerApi("1", strict=True)}),
    "encryption": Connection(
        {"auto_encryption_opts": auto_encryption("keys"), "socketTimeoutMS": SHORT_MS}
    ),
    # What the manual advises.
    "Budget": Connection(settings={"socket_timeout_ms": 10_000}, block=lambda: Budget(30)),
    "poll settings": Connection({"socketTimeoutMS": 10_000}, POLL_LIMITS),
    "PollBudget": Connection({"socketTimeoutMS": 10_000}, block=share_of_a_full_poll),
    "disabled": Connection(settings={"disabled": True}, resends=False),
}
