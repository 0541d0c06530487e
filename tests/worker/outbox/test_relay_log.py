"""The relay's log locates a bug in one of the user's Kafka callbacks."""

import threading

import pytest

from saferetry._tools.lab.ports import reserve_port
from tests.support import eventually
from tests.worker.outbox.publisher import Publisher


@pytest.mark.parametrize("has_details", [False, True])
def test_a_typo_in_error_cb_is_logged_with_its_frames(shop, monkeypatch, caplog, has_details):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", str(has_details))
    monkeypatch.setattr("saferetry._worker.outbox.relay.loop._PROBLEM_GRACE", 0)
    monkeypatch.setattr("saferetry._worker.outbox.relay.producer._WAIT_SLICE", 0.1)

    def on_kafka_error(error):
        if threading.current_thread().name.endswith("-relay"):  # not while a client closes
            error.description()

    Publisher(shop).publish(["receipt"])
    app = shop.app()
    unreachable = {"bootstrap.servers": f"127.0.0.1:{reserve_port()}"}
    with shop.running(app, **unreachable, error_cb=on_kafka_error):
        eventually(lambda: "the relay cannot send: AttributeError" in str(app.status()))
        assert "description" not in str(app.status())  # the probes have no authentication
    assert "the relay starts over after AttributeError" in caplog.text
    assert "in on_kafka_error" in caplog.text
    assert ("has no attribute 'description'" in caplog.text) == has_details
