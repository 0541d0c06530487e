"""Writes the fixture with release 0.1: `python -m tests.compatibility.upgrade.record_0_1`."""

import tempfile
from pathlib import Path

from bson import json_util
from pymongo import MongoClient

from tests.compatibility.upgrade import releases
from tests.support import Mongod


def main():
    with tempfile.TemporaryDirectory() as folder, Mongod() as server:
        source = releases.extract("0.1", Path(folder))
        uri = f"mongodb://127.0.0.1:{server.port}/release_0_1?directConnection=true"
        fixture = {"results": releases.run_program_0_1(uri, source)}
        with MongoClient(uri) as client:
            fixture["collections"] = releases.contents(client.get_database())
    releases.FIXTURE.write_text(json_util.dumps(fixture, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
