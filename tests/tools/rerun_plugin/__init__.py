"""Tests of the pytest option `--saferetry-rerun`."""
