"""What the demo and its server do when Python reports Windows."""

from pathlib import Path
from unittest import mock

import pytest

from saferetry._tools.cli.main import demo
from saferetry._tools.lab.mongod import Mongod
from tests.support import LabError


@pytest.mark.parametrize("platform", ["linux", "darwin", "win32"])
def test_unix_socket_is_turned_off_only_where_there_is_one(platform, tmp_path):
    server = Mongod(binary=Path("mongod"))
    with mock.patch("saferetry._tools.lab.mongod.sys", platform=platform):
        assert ("--nounixsocket" in server._command(tmp_path)) == (platform != "win32")


def test_demo_asks_for_wsl():
    windows = mock.patch("saferetry._tools.cli.main.sys", platform="win32")
    with windows, pytest.raises(LabError, match="run it in WSL"):
        demo()
