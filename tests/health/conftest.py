"""Fixtures for the tests of an app's health."""

from tests.cli.inspected import expose
from tests.cli.status_reports import app, database
from tests.support.gauges import gauge

__all__ = ["app", "database", "expose", "gauge"]
