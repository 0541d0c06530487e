"""Digests, by which commands remember any number of messages in a fixed amount of memory."""

import hashlib
import sqlite3
import tempfile
from collections.abc import Iterator

# SQLite keeps this much of a temporary database in memory, and the rest in a file without a name.
_CACHE_KIBIBYTES = 512


class DigestTable:
    """The digests of messages, each with a text. Close it after use. Not thread-safe."""

    def __init__(self) -> None:
        self._database = temporary_database()
        self._database.execute(
            "CREATE TABLE messages (digest TEXT PRIMARY KEY, text TEXT) WITHOUT ROWID"
        )

    def __contains__(self, digest: str) -> bool:
        query = "SELECT 1 FROM messages WHERE digest = ?"
        return self._database.execute(query, [digest]).fetchone() is not None

    def add(self, digest: str, text: str = "") -> bool:
        """Add a digest, and return whether it is new."""
        statement = "INSERT OR IGNORE INTO messages VALUES (?, ?)"
        return self._database.execute(statement, [digest, text]).rowcount == 1

    def discard(self, digest: str) -> None:
        """Remove a digest, if it is there."""
        self._database.execute("DELETE FROM messages WHERE digest = ?", [digest])

    def items(self) -> Iterator[tuple[str, str]]:
        """Yield each digest with its text."""
        yield from self._database.execute("SELECT digest, text FROM messages")

    def close(self) -> None:
        """Free the memory and the file."""
        self._database.close()


def hash_of_value(value: bytes) -> str:
    """Return what identifies a corrected value: its SHA-256, as `sha256sum` prints it."""
    return hashlib.sha256(value).hexdigest()


def temporary_database() -> sqlite3.Connection:
    """Return an empty database that takes a fixed amount of memory, and vanishes when closed."""
    # A generator that holds it may be finalized by any thread.
    database = sqlite3.connect(_location(), check_same_thread=False)
    database.execute(f"PRAGMA cache_size = -{_CACHE_KIBIBYTES}")
    return database


def _location() -> str:
    """Return SQLite's name for a temporary file or, on a read-only file system, for memory."""
    try:
        tempfile.gettempdir()
    except FileNotFoundError:
        return ":memory:"
    return ""
