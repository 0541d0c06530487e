"""Downloads Apache Kafka's Maven artifacts into the user's cache, and runs their classes."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

from filelock import FileLock
from platformdirs import user_cache_path

from saferetry._tools.lab.process import LabError

NEWEST = "4.4.0"
_RELEASES = {"3.9": "3.9.2", "4.2": "4.2.2", "4.4": NEWEST}
_CHOICE = os.environ.get("KAFKA_VERSION") or NEWEST
# What the tests run: one of the series above, or any release by its full number.
VERSION = _RELEASES.get(_CHOICE, _CHOICE)
HAS_CONSUMER_PROTOCOL = not VERSION.startswith("3.")  # KIP-848
SKIPS_MARKERS = VERSION.startswith(("4.3.", "4.4."))  # of a partition without a leader

_POM = Path(__file__).with_name("kafka-pom.xml")
_COPY_DEPENDENCIES = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
# A broker lives for minutes and shares few cores with the tests, so start-up cost matters most.
_JVM_OPTIONS = (
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-XX:-UsePerfData",
    "-Xms256m",
    "-Xmx1g",
    "-Djava.net.preferIPv4Stack=true",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
)


def java_command(version: str, main_class: str, *arguments: str) -> list[str]:
    """Return the command that runs a class of Kafka, which is downloaded on first use.

    Raises:
        LabError: Java or Maven is missing, or the download failed.
    """
    archive = class_archive(version)
    sharing = [f"-XX:SharedArchiveFile={archive}"] if archive.exists() else []
    class_path = f"{libraries(_POM, version)}/*"
    return [find_java(), *_JVM_OPTIONS, *sharing, "-cp", class_path, main_class, *arguments]


def class_archive(version: str) -> Path:
    """Return where this JVM's archive of Kafka's classes belongs. It halves the cost of a start."""
    jvm_build = Path(find_java()).stat().st_mtime_ns
    return libraries(_POM, version) / f"classes-{jvm_build}.jsa"


def run_tool(command: list[str], purpose: str) -> None:
    """Run a command, and raise a `LabError` with its output if it fails."""
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise LabError(f"could not {purpose}:\n{result.stdout}{result.stderr}")


def find_java() -> str:
    """Return the path of the JVM."""
    return _find_program("java", "Java 17 or later")


def libraries(pom: Path, version: str = NEWEST) -> Path:
    """Return a folder with a POM's dependencies for a Kafka version, downloaded on first use."""
    digest = hashlib.sha256(pom.read_bytes()).hexdigest()[:12]
    folder = user_cache_path("saferetry", ensure_exists=True) / f"kafka-{version}-{digest}"
    complete = folder / ".complete"
    with FileLock(f"{folder}.lock"):
        if not complete.exists():
            maven = _find_program("mvn", "Maven")
            print(f"Downloading Apache Kafka with Maven into {folder}", file=sys.stderr)
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            copy = shutil.copy(pom, folder)
            command = [maven, "--batch-mode", "--quiet", f"--file={copy}", _COPY_DEPENDENCIES]
            options = [
                f"-Dkafka.version={version}",
                "-DincludeScope=runtime",
                f"-DoutputDirectory={folder}",
            ]
            run_tool([*command, *options], "download Apache Kafka")
            complete.touch()
    return folder


def _find_program(name: str, product: str) -> str:
    path = shutil.which(name)
    if path is None:
        raise LabError(
            f"the tests on Apache Kafka need {product}, but `{name}` is not on the PATH: "
            "install it, or run `make test`, which uses an embedded broker"
        )
    return path
