"""A fixture that reads the exported gauges."""

import pytest
from prometheus_client import CollectorRegistry

from saferetry import metrics


@pytest.fixture
def gauge(monkeypatch, shop):
    """Exports the gauges, and returns the value of one for the shop's app."""
    monkeypatch.setattr("saferetry.events._listeners", set())
    monkeypatch.setattr("saferetry._worker.health.gauges.is_exported", False)
    monkeypatch.setattr("saferetry._worker.health.gauges._SAMPLE_INTERVAL", 0.1)
    monkeypatch.setattr("saferetry._worker.health.gauges._REST_RATIO", 1)
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)

    def read(name, **labels):
        return registry.get_sample_value(f"saferetry_{name}", {"app": shop.name, **labels})

    return read
