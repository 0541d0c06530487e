"""Lets release 0.5 write the fixtures in `tests/compatibility`. Run it only to add cases.

KAFKA_SERVER=apache python -m tests.compatibility.upgrade.record_0_5
"""

import subprocess
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from pymongo import MongoClient

from tests.compatibility import consumer_0_4, fixtures, metrics_0_3, processes, stages_0_5
from tests.compatibility.handlers_0_2 import DATABASE
from tests.compatibility.upgrade import releases
from tests.support import Mongod
from tests.support.broker import Broker, uses_embedded_broker
from tests.support.topic_reader import read_to_end


def install(folder):
    """Install the release with its metadata, and return the directory to import it from."""
    releases.extract("0.5", folder)
    target = folder / "installed"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps"]
    subprocess.run([*pip, "--target", target, folder], check=True)
    imported = releases.python("-c", "import saferetry; print(saferetry.__file__)", source=target)
    assert imported.startswith(str(target))
    return target


def record_api(call, uri, broker):
    broker.create_topic(metrics_0_3.TOPIC)
    broker.produce(metrics_0_3.TOPIC, b"order")
    metrics = call("metrics_0_5:main", uri, "metrics", broker.address)
    return {**call("stages_0_5:describe_api"), "metrics": metrics}


def record_data(call, uri, broker):
    stages_0_5.create_topics(broker)
    # The TTL index must not delete the records when a test loads them.
    variables = {"SAFERETRY_KEEP_DAYS": "36500", "SAFERETRY_ERROR_DETAILS": "true"}
    data = call("stages_0_5:begin", uri, broker.address, **variables)
    data["dead_letters"] = [
        {"key": letter.key(), "value": letter.value(), "headers": letter.headers()}
        for letter in read_to_end(broker, consumer_0_4.DEAD_LETTERS)
    ]
    with MongoClient(uri) as client:
        database = client[DATABASE]
        for name, documents in releases.contents(database).items():
            if name.startswith("saferetry_"):
                data[name] = documents
                data[f"indexes of {name}"] = list(database[name].list_indexes())
    return data


def main():
    if uses_embedded_broker():
        sys.exit(__doc__)
    with TemporaryDirectory() as folder, Mongod() as server, Broker(dedicated=True) as broker:
        call = partial(processes.call, PYTHONPATH=str(install(Path(folder))))
        uri = f"mongodb://127.0.0.1:{server.port}/{DATABASE}?directConnection=true"
        fixtures.save("stored_0_5", record_data(call, uri, broker))
        fixtures.save("api_0_5", record_api(call, uri, broker))


if __name__ == "__main__":
    main()
