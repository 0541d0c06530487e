"""Selecting and downloading mongod, using a local conda channel of stub packages."""

import io
import json
import os
import shutil
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from saferetry._tools.lab import binaries
from saferetry._tools.lab.binaries import RELEASES, find_mongod, version_of
from tests.support import LabError


def stub_script(version):
    return f"#!/bin/sh\necho 'db version v{version}'\n"


def stub_mongod(directory, version):
    directory.mkdir()
    binary = directory / "mongod"
    binary.write_text(stub_script(version))
    binary.chmod(0o755)
    return binary


def publish(directory, version):
    """Write a conda package, and return its file name and index entry."""
    index = {
        "name": "mongodb",
        "version": version,
        "build": "0",
        "build_number": 0,
        "depends": [],
        "subdir": "noarch",
    }
    files = {
        "bin/mongod": stub_script(version),
        "info/index.json": json.dumps(index),
        "info/files": "bin/mongod\n",
    }
    name = f"mongodb-{version}-0.tar.bz2"
    with tarfile.open(directory / name, "w:bz2") as archive:
        for path, text in files.items():
            member = tarfile.TarInfo(path)
            member.size = len(text)
            member.mode = 0o755
            archive.addfile(member, io.BytesIO(text.encode()))
    return name, index


@pytest.fixture
def channel(tmp_path, monkeypatch):
    """A local channel, on a machine with no mongod and an empty cache.

    The channel has the pinned releases and a newer one, which must not be selected.
    """
    directory = tmp_path / "channel" / "noarch"
    directory.mkdir(parents=True)
    packages = dict(publish(directory, version) for version in [*RELEASES.values(), "8.0.999"])
    (directory / "repodata.json").write_text(
        json.dumps({"info": {"subdir": "noarch"}, "packages": packages})
    )
    monkeypatch.setattr(binaries, "_CHANNEL", directory.parent.as_uri())
    for name in ("HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    monkeypatch.setenv("PATH", str(tmp_path / "path"))
    monkeypatch.delenv("LAB_MONGOD", raising=False)
    monkeypatch.delenv("LAB_MONGODB_SERIES", raising=False)
    return directory


def test_the_suite_runs_on_the_server_that_was_chosen(mongod):
    assert mongod.version == version_of(find_mongod())
    assert mongod.version.startswith(os.environ.get("LAB_MONGODB_SERIES", ""))


def test_the_default_is_the_pinned_8_0_which_then_works_offline(channel, tmp_path):
    binary = find_mongod()
    assert version_of(binary) == RELEASES["8.0"]
    assert binary.is_relative_to(tmp_path / "home")
    shutil.rmtree(channel)
    assert find_mongod() == binary


def test_concurrent_callers_share_one_download(channel, capsys):
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: version_of(find_mongod()), range(4))) == {RELEASES["8.0"]}
    assert capsys.readouterr().err.count("Downloading") == 1


def test_an_interrupted_download_is_restarted(channel, monkeypatch):
    async def interrupted(release, prefix):
        prefix.mkdir()
        stub_mongod(prefix / "bin", "incomplete")
        raise OSError("No space left on device")

    with monkeypatch.context() as patch, pytest.raises(LabError, match="No space left"):
        patch.setattr(binaries, "_install", interrupted)
        find_mongod()
    assert version_of(find_mongod()) == RELEASES["8.0"]


@pytest.mark.parametrize("missing", ["repodata.json", "*.tar.bz2"])
def test_a_failed_download_says_how_to_use_your_own_server(channel, missing):
    for file in channel.glob(missing):
        file.unlink()
    with pytest.raises(SystemExit, match="(?s)could not be downloaded.*PATH.*LAB_MONGOD="):
        binaries.main()


def test_a_missing_downloader_names_the_extra(channel, monkeypatch):
    monkeypatch.setitem(sys.modules, "rattler", None)
    with pytest.raises(LabError, match=r"pip install '\.\[lab\]'.*LAB_MONGOD="):
        find_mongod()


def test_precedence_is_variable_then_path_then_download(channel, tmp_path, monkeypatch):
    on_path = stub_mongod(tmp_path / "path", "7.0.1")
    assert find_mongod() == on_path
    named = stub_mongod(tmp_path / "named", "5.0.4")
    monkeypatch.setenv("LAB_MONGOD", str(named))
    assert find_mongod() == named
    assert not (tmp_path / "home").exists()


@pytest.mark.parametrize(("series", "version"), [("7.0", "7.0.1"), ("8.3", RELEASES["8.3"])])
def test_a_requested_series_comes_from_the_path_only_if_it_matches(
    channel, tmp_path, monkeypatch, series, version
):
    stub_mongod(tmp_path / "path", "7.0.1")
    monkeypatch.setenv("LAB_MONGODB_SERIES", series)
    assert version_of(find_mongod()) == version


@pytest.mark.parametrize(
    ("series", "file", "message"),
    [
        ("8", "named/mongod", "must be one of 6.0, 7.0, 8.0, 8.3"),
        ("8.0", "named/mongod", "MongoDB 5.0.4, but MONGODB asks for 8.0"),
        ("", "named", "not a file"),
        ("", "channel/noarch/repodata.json", "cannot be run"),
        ("", sys.executable, "reports no MongoDB version"),
    ],
)
def test_an_unusable_choice_is_refused(channel, tmp_path, monkeypatch, series, file, message):
    stub_mongod(tmp_path / "named", "5.0.4")
    monkeypatch.setenv("LAB_MONGODB_SERIES", series)
    monkeypatch.setenv("LAB_MONGOD", str(tmp_path / file))
    with pytest.raises(SystemExit, match=message):
        binaries.main()
