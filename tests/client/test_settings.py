"""Settings from arguments and environment variables, and their validation."""

from __future__ import annotations

from typing import Any

import pytest

from saferetry import MongoClient, Settings
from saferetry._worker.kafka.config import settings_from_environment
from saferetry.errors import ConfigurationError


def test_all_invalid_values_are_reported_in_one_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SAFERETRY_KEEP_DAYS", "a week")
    monkeypatch.setenv("SAFERETRY_DISABLED", "perhaps")
    with pytest.raises(ConfigurationError) as caught:
        Settings(retry_ms=-1, handler_retry_ms=True)
    for part in (
        "retry_ms",
        "handler_retry_ms",
        "SAFERETRY_KEEP_DAYS",
        "a week",
        "SAFERETRY_DISABLED",
        "perhaps",
    ):
        assert part in str(caught.value)


@pytest.mark.parametrize(
    "given",
    [
        {"handler_retry_ms": 0},
        {"keep_days": 0},
        {"retry_ms": 1.5},
        {"retry_ms": "5"},
        {"retry_ms": None},
        {"retry_ms": 2**31},
    ],
)
def test_invalid_value_is_rejected(given: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match=next(iter(given))):
        Settings(**given)


def test_omitted_setting_is_read_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SAFERETRY_RETRY_MS", "5000")
    monkeypatch.setenv("SAFERETRY_HANDLER_RETRY_MS", "7000")
    settings = Settings(handler_retry_ms=8_000)
    assert (settings.retry_ms, settings.handler_retry_ms, settings.keep_days) == (5_000, 8_000, 14)


def test_unknown_environment_variable_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("SAFERETRY_RETRYMS", "5000")
    Settings()
    assert "SAFERETRY_RETRYMS is not a setting" in caplog.text


def test_empty_variable_is_unset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SAFERETRY_RETRY_MS", "")
    assert Settings().retry_ms == 20_000


@pytest.mark.parametrize("text", ["true\r", " 1"])
def test_variable_is_stripped(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    monkeypatch.setenv("SAFERETRY_DISABLED", text)
    assert Settings().disabled is True


def test_lower_case_variable_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("saferetry_disabled", "1")
    assert not Settings().disabled
    assert "saferetry_disabled is not a setting" in caplog.text


def test_disabling_works_even_if_other_variables_are_invalid(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SAFERETRY_DISABLED", "1")
    monkeypatch.setenv("SAFERETRY_RETRY_MS", "soon")
    assert (Settings().disabled, Settings().retry_ms) == (True, 20_000)


@pytest.mark.parametrize(
    ("uri", "options", "seconds"),
    [
        ("mongodb://a/", {}, 7.0),
        (
            "mongodb://a/?connectTimeoutMS=5&serverSelectionTimeoutMS=5&waitQueueTimeoutMS=5",
            {"connectTimeoutMS": 5},
            7.0,
        ),
        ("mongodb://a/?sockettimeoutms=3000", {}, 3.0),
        ("mongodb://a/", {"socketTimeoutMS": 3000}, 3.0),
        ("mongodb://a/?timeoutMS=3000", {}, None),
        ("mongodb://a/", {"timeoutMS": 3000}, None),
    ],
)
def test_socket_timeout_setting_applies_only_if_the_client_has_no_timeout(
    uri: str, options: dict[str, Any], seconds: float | None
) -> None:
    settings = Settings(socket_timeout_ms=7_000)
    for arguments in ({"host": uri}, {"host": [uri]}):
        with MongoClient[dict[str, Any]](
            connect=False, saferetry=settings, **arguments, **options
        ) as client:
            assert client.options.pool_options.socket_timeout == seconds


def test_large_number_is_read_as_helm_writes_it(monkeypatch):
    monkeypatch.setenv("SAFERETRY_HANDLER_RETRY_MS", "1.8e+06")
    assert Settings().handler_retry_ms == 1_800_000
    variables = {
        "SAFERETRY_KAFKA_FETCH_MAX_BYTES": "5.24288e+07",
        "SAFERETRY_KAFKA_CLIENT_ID": "1e5",
    }
    assert settings_from_environment(variables) == {
        "fetch.max.bytes": "52428800",
        "client.id": "1e5",
    }


@pytest.mark.parametrize("text", ["60.000", "1.25e+01", "inf"])
def test_fraction_or_thousands_separator_is_rejected(monkeypatch, text):
    monkeypatch.setenv("SAFERETRY_RETRY_MS", text)
    with pytest.raises(ConfigurationError, match="SAFERETRY_RETRY_MS"):
        Settings()
