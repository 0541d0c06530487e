"""MongoDB's Kafka Connect sink, as tasks of a standalone worker on 127.0.0.1."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from multiprocessing.synchronize import Event
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.consumers import Job
from saferetry._tools.lab.ports import reserve_port
from saferetry._tools.lab.process import LabError, Process
from tests.support import eventually
from tests.support.kafka_distribution import find_java, libraries

GROUP = "connect-{}"  # the consumer group of a sink's tasks, by the sink's name

_POM = Path(__file__).with_name("connect-pom.xml")
_HOST = "127.0.0.1"
_TIMEOUT = 180.0  # seconds
_STATUS_INTERVAL = 10.0  # seconds; longer than a measurement, so that asking costs the sink nothing
# Unlike the tests' broker, the worker has the optimizing compiler, and its usual heap.
_JVM_OPTIONS = (
    "-Xms256m",
    "-Xmx2g",
    "-XX:+UseG1GC",
    "-Djava.net.preferIPv4Stack=true",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
)
_WORKER_PROPERTIES = {
    # The sink parses the JSON text itself, without a detour through Connect's own types.
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "org.apache.kafka.connect.storage.StringConverter",
    "consumer.isolation.level": "read_committed",
    "plugin.discovery": "service_load",
}
# Its default write is an upsert that replaces the document, in one ordered bulk for each poll.
_SINK_PROPERTIES = {
    "connector.class": "com.mongodb.kafka.connect.MongoSinkConnector",
    "collection": "orders",
    "document.id.strategy": (
        "com.mongodb.kafka.connect.sink.processor.id.strategy.ProvidedInValueStrategy"
    ),
}


@contextmanager
def connect_worker(broker: str) -> Iterator[int]:
    """Run a worker, which is downloaded on first use, and yield the port of its REST API."""
    port = reserve_port()
    with TemporaryDirectory(prefix="saferetry-connect-") as name:
        folder = Path(name)
        properties = {
            **_WORKER_PROPERTIES,
            "bootstrap.servers": broker,
            "listeners": f"http://{_HOST}:{port}",
            "offset.storage.file.filename": folder / "offsets",
        }
        file = folder / "worker.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
        # The connector has no manifest, without which the worker must scan every class for it.
        manifest = folder / "META-INF/services/org.apache.kafka.connect.sink.SinkConnector"
        manifest.parent.mkdir(parents=True)
        manifest.write_text(_SINK_PROPERTIES["connector.class"])
        java = [find_java(), *_JVM_OPTIONS, "-cp", f"{libraries(_POM)}/*{os.pathsep}{folder}"]
        command = [*java, "org.apache.kafka.connect.cli.ConnectStandalone", str(file)]
        process = Process(command, folder / "log")

        def is_ready() -> bool:
            process.check_running()
            with suppress(ConnectionError, LabError):
                return _request(port, "GET", "/health")["status"] == "healthy"
            return False

        process.start()
        try:
            eventually(is_ready, _TIMEOUT, interval=0.2)
            yield port
        finally:
            process.kill()


def sink_version(port: int) -> str:
    """Return the version of MongoDB's connector in a worker."""
    versions = {
        plugin["class"]: plugin["version"] for plugin in _request(port, "GET", "/connector-plugins")
    }
    return versions[_SINK_PROPERTIES["connector.class"]]


def consume_with_connect(job: Job, stop: Event, *, port: int) -> None:
    """Run a sink in the worker. It can only upsert each message."""
    connector = f"/connectors/{job.name}"
    own = {
        "topics": job.name,
        "database": job.name,
        "connection.uri": job.uri,
        "tasks.max": str(job.workers),
    }
    _request(port, "PUT", f"{connector}/config", {**_SINK_PROPERTIES, **own})
    while not stop.wait(_STATUS_INTERVAL):
        for task in _request(port, "GET", f"{connector}/status")["tasks"]:
            if task["state"] == "FAILED":
                raise LabError(f"the sink has failed:\n{task['trace']}")
    _request(port, "DELETE", connector)


def _request(port: int, method: str, path: str, body: object = None) -> Any:
    with closing(HTTPConnection(_HOST, port, timeout=_TIMEOUT)) as connection:
        content = None if body is None else json.dumps(body)
        connection.request(method, path, content, {"Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read().decode()
    if response.status >= 300:
        raise LabError(f"Kafka Connect has refused {method} {path}: {text}")
    return json.loads(text) if text else None
