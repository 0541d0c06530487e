"""Tests of the client, and of all else that `import saferetry` loads."""
