"""The manual's Avro service, as it is printed, against a registry that refuses, fails and hangs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from tests.support import PATIENCE, eventually
from tests.support.manual import BLOCK, ROOT
from tests.support.topic_reader import read_to_end
from tests.worker.consumer.registry import HANG, ORDER_SCHEMA, UNAUTHORIZED, UNAVAILABLE, registry

__all__ = ["registry"]

CONTEXT = SerializationContext("orders", MessageField.VALUE)
PAGES = ("docs/types.md", "examples/avro/README.md")


def save_examples(folder: Path, names: dict[str, str]) -> None:
    """Save the page's modules, with other names for the app and the topics of a shared broker."""
    for _, title, text in BLOCK.findall(
        "".join((ROOT / page).read_text("utf-8") for page in PAGES)
    ):
        if title:
            code = text
            for printed, name in names.items():
                code = code.replace(f'"{printed}"', f'"{name}"')
            (folder / title).write_text(code, encoding="utf-8")


def test_the_pages_own_test_passes(tmp_path):
    save_examples(tmp_path, {})
    program = "import test_billing; test_billing.test_only_a_valid_order_is_billed()"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


@pytest.mark.apache_kafka
def test_each_valid_order_is_billed_once_whatever_the_registry_does(
    shop, mongod, registry, tmp_path
):
    output = f"{shop.name}.out"
    shop.kafka.create_topic(output)
    save_examples(
        tmp_path,
        {"billing": shop.name, "orders": shop.name, "orders.dead": shop.dead, "invoices": output},
    )
    serialize = AvroSerializer(registry.connect(), ORDER_SCHEMA)
    payloads = [serialize({"id": str(cents), "cents": cents}, CONTEXT) for cents in (5, 0, 7)]
    for payload in payloads:
        shop.kafka.produce(shop.name, payload)
    environment = {
        **os.environ,
        "MONGODB_URI": f"mongodb://127.0.0.1:{mongod.port}/{shop.db.name}?directConnection=true",
        "SCHEMA_REGISTRY_URL": registry.url.replace("//", "//billing:hunter2@"),
        "SAFERETRY_KAFKA_BOOTSTRAP_SERVERS": shop.kafka.address,
        "SAFERETRY_KAFKA_SESSION_TIMEOUT_MS": "2000",
        "SAFERETRY_KAFKA_HEARTBEAT_INTERVAL_MS": "500",
    }

    def start(*arguments):
        return subprocess.Popen(
            [sys.executable, "-m", "saferetry", *arguments],
            cwd=tmp_path,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def finish(process):
        try:
            return process.communicate(timeout=2 * PATIENCE)[0]
        finally:
            process.kill()

    registry.fault = UNAUTHORIZED
    refused = start("run", "billing:app")
    log = finish(refused)
    assert refused.returncode == 1
    assert "HTTP 401 (error code 40101): it rejects its client's credentials" in log
    assert "hunter2" not in log

    # Only the serializer posts to a subject, so these faults are met inside the handler.
    registry.fault, registry.faulty_path, registry.faults_met = UNAVAILABLE, "/subjects/", 0
    worker = start("run", "billing:app")
    try:
        eventually(lambda: registry.faults_met, 2 * PATIENCE)
        registry.fault, registry.faults_met = HANG, 0
        eventually(lambda: registry.faults_met > 1 or shop.stored_offsets)  # one has timed out
        assert not shop.stored_offsets
        registry.fault = None
        shop.read(output, 2)
    finally:
        worker.terminate()
        log = finish(worker)
    assert worker.returncode == 0
    assert (
        "is paused at offset 0: SchemaRegistryError: the schema registry answered HTTP 503" in log
    )

    deserialize = AvroDeserializer(registry.connect())
    invoices = [deserialize(each.value(), CONTEXT) for each in read_to_end(shop.kafka, output)]
    assert invoices == [{"order": "5", "cents": 5}, {"order": "7", "cents": 7}]
    assert list(shop.db.invoices.find({}, {"_id": False})) == invoices
    assert [letter.value() for letter in shop.all_dead_letters()] == [payloads[1]]
