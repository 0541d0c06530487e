"""Helpers for the tests of calls with secrets."""

import hashlib
import threading
from dataclasses import dataclass

import pytest
from pydantic import BaseModel, ConfigDict

from saferetry._handlers.identity import slow_hashes

_real_scrypt = hashlib.scrypt


class Login(BaseModel):
    model_config = ConfigDict(extra="allow")

    user: str = "ann"
    password: str = ""
    remember: bool = False


@dataclass(frozen=True)
class Change:
    newPassword: bytes  # noqa: N815 - as in a client's JSON


class Scrypt:
    """Stands in for `hashlib.scrypt`, and is cheap.

    Attributes:
        threads: The thread of each hash so far.
        before: Called in that thread before each hash.
    """

    def __init__(self):
        self.threads = []
        self.before = lambda: None

    def __call__(self, password, **options):
        self.threads.append(threading.current_thread())
        self.before()
        return _real_scrypt(password, **{**options, "n": 2})

    @property
    def count(self):
        return len(self.threads)


def forget_hashes():
    """Forget salts and hashes, as a restart does."""
    slow_hashes._processes.clear()


@pytest.fixture
def scrypt(monkeypatch):
    """Count the slow hashes, and make them fast."""
    assert slow_hashes.has_scrypt()
    forget_hashes()
    monkeypatch.setattr(hashlib, "scrypt", stand_in := Scrypt())
    yield stand_in
    forget_hashes()


@pytest.fixture
def remove_scrypt(monkeypatch):
    """A function that makes this host one without scrypt, by the way in which it lacks it."""

    def refuse(*_args, **_options):
        raise ValueError("[digital envelope routines] unsupported")

    def remove(way):
        if way == "refused":
            monkeypatch.setattr(hashlib, "scrypt", refuse)
        else:
            monkeypatch.delattr(hashlib, "scrypt")
        slow_hashes.has_scrypt.cache_clear()

    yield remove
    slow_hashes.has_scrypt.cache_clear()


def hashes_in(value):
    """Return the hashes, salts and nonces in a record or a part of one."""
    if isinstance(value, dict):
        return {each for name in value.keys() - {"_id"} for each in hashes_in(value[name])}
    is_hash = isinstance(value, bytes) or (isinstance(value, str) and len(value) == 32)
    return {value} if is_hash else set()
