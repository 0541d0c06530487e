"""Fixtures for the tests of an app's health."""

from tests.support.gauges import gauge
from tests.tools.cli.inspected import expose
from tests.tools.cli.status_reports import app, database

__all__ = ["app", "database", "expose", "gauge"]
