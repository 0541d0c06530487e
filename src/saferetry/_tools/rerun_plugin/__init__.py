"""The pytest option `--saferetry-rerun`, and what it shares with `deliver_twice`.

It is not a part of `saferetry.testing`, which would load mongomock into tests that use a server.
"""
