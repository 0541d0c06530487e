"""The user's librdkafka settings. `clients` combines them with those that saferetry needs."""

import codecs
import inspect
import logging
import re
from collections.abc import Mapping
from typing import Literal, cast

from saferetry._base import clock
from saferetry._base.secrets import conceal_kafka_settings
from saferetry._base.validation import require, without_exponent
from saferetry.errors import ConfigurationError
from saferetry.settings import KAFKA_PREFIX

_DEFAULT_MAX_POLL_INTERVAL_MS = 300_000
_UNUSED_TOKEN_LIFETIME = 3600.0  # seconds
_BROKER_LISTS = ("bootstrap.servers", "metadata.broker.list")
_BROKER_SETTINGS = (*_BROKER_LISTS, "test.mock.num.brokers")
_DEFAULT_SECTION = "[default]"
_PROPERTY = re.compile(r"([\w.]+)\s*[=:]\s*(.*)")
_QUOTED_OR_COMMENTED = re.compile(r"""(["']).*\1|(.*\s)?[#;]\s.*|.*\s#.*""")

OffsetReset = Literal["earliest", "latest", "error"]
_OFFSET_RESETS: dict[str, OffsetReset] = {
    "earliest": "earliest",
    "smallest": "earliest",
    "beginning": "earliest",
    "latest": "latest",
    "largest": "latest",
    "end": "latest",
    "error": "error",
}

_log = logging.getLogger("saferetry")


class KafkaConfig:
    """The parsed `kafka` argument of `App.run`.

    Attributes:
        app: The app's name, which is also its consumer group.
        settings: The user's librdkafka settings, with `group.id` filled in.
        uses_classic_protocol: False for the group protocol of KIP-848.
        offset_reset: `auto.offset.reset`, without its synonyms.
        max_poll_interval: `max.poll.interval.ms`, in seconds.

    Raises:
        ConfigurationError: `group.id` differs from the app's name, one of the settings above is
            invalid, or a callback is async.
    """

    def __init__(self, app: str, kafka: str | Mapping[str, object]) -> None:
        settings: dict[str, object]
        settings = {"bootstrap.servers": kafka} if isinstance(kafka, str) else {**kafka}
        settings = conceal_kafka_settings(settings)
        # The binding's older way to give topic settings would win over the overrides.
        settings.update(cast("Mapping[str, object]", settings.pop("default.topic.config", {})))
        if "topic.auto.offset.reset" in settings:  # librdkafka's other name for it
            settings.setdefault("auto.offset.reset", settings.pop("topic.auto.offset.reset"))
        for name, value in settings.items():
            require(
                not _is_async(value),
                f"the Kafka setting {name} is async, so it would never run: define it with def",
            )
        group = settings.setdefault("group.id", app)
        if group != app:
            raise ConfigurationError(
                f"the app's name is its consumer group: name the app {group!r} to continue from "
                "that group's offsets. If the app has run before, follow saferetry's "
                "docs/recovery.md#rename-an-app"
            )
        reset = str(settings.get("auto.offset.reset", "earliest")).lower()
        if reset not in _OFFSET_RESETS:
            raise ConfigurationError(
                f"auto.offset.reset must be earliest, latest or error, not {reset!r}"
            )
        interval_ms = settings.get("max.poll.interval.ms", _DEFAULT_MAX_POLL_INTERVAL_MS)
        try:
            interval = int(cast("int | str", interval_ms)) / 1000
        except TypeError, ValueError:
            raise ConfigurationError(
                f"max.poll.interval.ms must be a whole number, not {interval_ms!r}"
            ) from None

        self.app = app
        self.settings = settings
        self.uses_classic_protocol = str(settings.get("group.protocol")).lower() != "consumer"
        self.offset_reset = _OFFSET_RESETS[reset]
        self.max_poll_interval = interval

    def require_broker(self) -> None:
        """Refuse settings without an address, with which a run would wait for ever."""
        require(
            any(str(self.settings.get(name) or "").strip() for name in _BROKER_SETTINGS),
            'the Kafka settings name no broker: pass "host:port", or set bootstrap.servers',
        )

    def offline(self) -> KafkaConfig:
        """Return these settings for clients that only check them, and connect to nothing."""
        settings = {**self.settings, "bootstrap.servers": "", "metadata.broker.list": ""}
        if callable(settings.get("oauth_cb")):  # an outage of the token service is no wrong setting
            expiry = clock.since_epoch() + _UNUSED_TOKEN_LIFETIME
            settings["oauth_cb"] = lambda _config: ("unused", expiry)
        return KafkaConfig(self.app, settings)


def _is_async(value: object) -> bool:
    return callable(value) and any(map(inspect.iscoroutinefunction, (value, type(value).__call__)))


def has_login(settings: Mapping[str, object]) -> bool:
    """Return whether the settings use SASL or TLS."""
    return str(settings.get("security.protocol", "plaintext")).lower() != "plaintext"


def uses_kerberos(settings: Mapping[str, object]) -> bool:
    """Return whether the settings use SASL with GSSAPI, which is its default mechanism."""
    mechanism = settings.get("sasl.mechanisms") or settings.get("sasl.mechanism") or "GSSAPI"
    protocol = str(settings.get("security.protocol")).lower()
    return protocol.startswith("sasl") and str(mechanism) == "GSSAPI"


def settings_from_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in `SAFERETRY_KAFKA_*`. An empty variable counts as unset."""
    return {
        _setting_for(variable): without_exponent(value.strip())
        for variable, value in environment.items()
        if variable.startswith(KAFKA_PREFIX) and value.strip()
    }


def _setting_for(variable: str) -> str:
    name = variable.removeprefix(KAFKA_PREFIX).lower()
    return name if name == "log_level" else name.replace("_", ".")


def parse_properties(content: bytes, source: str) -> dict[str, str]:
    """Return the settings in a file of `name=value` lines, as any editor may have saved it.

    A value is the rest of its line, because a password may contain quotes or `#`. All sections
    are read, and a later value replaces an earlier one.

    Args:
        content: the file's bytes.
        source: the file's name, for errors. These never quote a value, which may be a secret.

    Raises:
        ConfigurationError: the encoding is unknown, a line is not a setting, or two sections are
            for different clusters.
    """
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace")
    settings: dict[str, str] = {}
    section = _DEFAULT_SECTION
    brokers_by_section: dict[str, set[str]] = {}
    for number, line in enumerate(map(str.strip, re.split(r"\r\n?|\n", text)), start=1):
        if line.startswith("["):
            section = line.lower()
        if not line or line.startswith(("#", "!", ";", "[")):
            continue
        place = f"{source}, line {number}"
        require("\N{REPLACEMENT CHARACTER}" not in line, f"{place}: save the file as UTF-8")
        if (match := _PROPERTY.fullmatch(line)) is None:
            raise ConfigurationError(f"{place}: expected name=value")
        if _QUOTED_OR_COMMENTED.fullmatch(match[2]):
            _log.warning(
                "%s: quotes and comments count as part of the value. Remove any that are not", place
            )
        if match[1] in _BROKER_LISTS:
            brokers_by_section[section] = set(re.findall(r"[^,\s]+", match[2]))
            _require_one_cluster(brokers_by_section, section, place)
        settings[match[1]] = match[2]
    return settings


def _require_one_cluster(brokers: Mapping[str, set[str]], latest: str, place: str) -> None:
    """Refuse a section whose brokers would replace those of another, unless that has defaults."""
    require(
        all(brokers[each] == brokers[latest] for each in brokers if each != _DEFAULT_SECTION),
        f"{place}: an earlier section has other bootstrap.servers, and all sections are read as "
        "one. Give each cluster a file of its own",
    )
