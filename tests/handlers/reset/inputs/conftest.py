"""Fixtures for the tests of input."""

import gc
import tempfile

import pytest

from tests.support.clock import shorten_backoff


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    shorten_backoff(monkeypatch, 0)


@pytest.fixture(autouse=True)
def without_finalizer_of_uploads(monkeypatch):
    """Python warns of the unclosed copy of an upload, and of the remains of a failed copy."""
    monkeypatch.setattr(tempfile.SpooledTemporaryFile, "__del__", lambda _file: None)
    yield
    gc.collect()
