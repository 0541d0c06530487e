"""Downloads Apache Kafka and archives its classes, or exits with the reason why it cannot run."""

import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from saferetry._tools.lab.process import LabError
from tests.support.broker import Broker
from tests.support.kafka_distribution import VERSION, class_archive
from tests.support.kraft import KraftCluster


def _record_classes(archive: Path) -> None:
    """Run a broker once, and have the JVM archive the classes that it has loaded."""
    with TemporaryDirectory(dir=archive.parent) as folder:
        draft = Path(folder) / archive.name
        os.environ["JDK_JAVA_OPTIONS"] = (
            f'-XX:+IgnoreUnrecognizedVMOptions "-XX:ArchiveClassesAtExit={draft}"'
        )
        cluster = KraftCluster()
        with Broker(cluster) as kafka:
            kafka.create_topic("orders")
            kafka.produce("orders", b"order")
            cluster.nodes[0].stop()
        if draft.exists():  # not every JVM has this feature
            draft.replace(archive)


def main() -> None:
    try:
        archive = class_archive(VERSION)
        if not archive.exists():
            _record_classes(archive)
    except LabError as exc:
        sys.exit(str(exc))


if __name__ == "__main__":
    main()
