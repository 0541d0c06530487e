"""The options of `saferetry lab`, which now runs the demo."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from saferetry import _deprecated


def apply_options(mongod: Path | None, uri: str | None, only: list[str] | None) -> None:
    """Pass on what the demo understands, and warn of the rest."""
    sys.stderr.write("saferetry lab is deprecated: use saferetry demo --all\n")
    if mongod is not None:
        os.environ["LAB_MONGOD"] = str(mongod)
    if uri:
        replacement = "saferetry doctor --facts. This run does NOT test your server"
        _deprecated.warn("--uri (LAB_URI)", replacement, has_effect=False)
    if only:
        _deprecated.warn("--only", "saferetry demo", has_effect=False)
