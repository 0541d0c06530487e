"""Lets the last release write its API, its commands' JSON and its stored data into `data/`.

KAFKA_SERVER=apache python -m tests.compatibility.harness.record
"""

import argparse
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from pymongo import MongoClient

from tests.compatibility import fixtures
from tests.compatibility.handlers_0_2 import DATABASE
from tests.compatibility.harness.release import LAST_RELEASE
from tests.compatibility.upgrade import releases
from tests.support import Mongod
from tests.support.broker import Broker, uses_embedded_broker
from tests.support.topic_reader import read_to_end

_VARIABLES = {
    "SAFERETRY_KEEP_DAYS": "36500",  # the TTL index must not delete the records in a later test
    "SAFERETRY_ERROR_DETAILS": "true",
}


def install(release, folder):
    """Install a release with its metadata, and return the directory to import it from."""
    releases.extract(release.version, folder)
    target = folder / "installed"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps"]
    subprocess.run([*pip, "--target", target, folder], check=True)
    imported = releases.python("-c", "import saferetry; print(saferetry.__file__)", source=target)
    assert imported.startswith(str(target))
    return str(target)


def record_api(release, source, uri, broker):
    metrics = release.measure(uri, "metrics", broker, PYTHONPATH=source)
    return {**release.run_stage("describe_api", PYTHONPATH=source), "metrics": metrics}


def record_data(release, source, uri, broker):
    release.create_topics(broker)
    data = release.run_stage("begin", uri, broker.address, PYTHONPATH=source, **_VARIABLES)
    data["dead_letters"] = [
        {"topic": topic, "key": letter.key(), "value": letter.value(), "headers": letter.headers()}
        for topic in release.hooks("DEAD_LETTERS")
        for letter in read_to_end(broker, topic)
    ]
    with MongoClient(uri) as client:
        database = client[DATABASE]
        for name, documents in releases.contents(database).items():
            if name.startswith("saferetry_"):
                data[name] = documents
                data[f"indexes of {name}"] = list(database[name].list_indexes())
    return data


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.parse_args()
    release = LAST_RELEASE
    if uses_embedded_broker():
        parser.error("the outbox needs Apache Kafka: set KAFKA_SERVER=apache")
    with TemporaryDirectory() as folder, Mongod() as server, Broker(dedicated=True) as broker:
        source = install(release, Path(folder))
        uri = f"mongodb://127.0.0.1:{server.port}/{DATABASE}?directConnection=true"
        fixtures.save(release.name_of("stored"), record_data(release, source, uri, broker))
        fixtures.save(release.name_of("api"), record_api(release, source, uri, broker))


if __name__ == "__main__":
    main()
