"""One broker that refuses the TLS handshake holds up only its own partitions."""

from contextlib import closing

import pytest
import trustme
from confluent_kafka.cimpl import NewTopic

from saferetry._tools.lab.ports import reserve_port
from tests.support import eventually
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster
from tests.support.secure_broker import keystore_of
from tests.support.shop import Shop

pytestmark = [pytest.mark.apache_kafka, pytest.mark.server, pytest.mark.timeout(300)]

TIMEOUT = 120  # seconds
PROTOCOLS = "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL"


class TlsCluster(KraftCluster):
    """Two brokers with a TLS listener beside their plain one. The first is the controller."""

    def __init__(self):
        super().__init__(2, {"min.insync.replicas": 1}, controllers=1)
        self._authority = trustme.CA()
        self._listeners = [f"127.0.0.1:{reserve_port()}" for _ in self.nodes]
        self.settings = {
            "bootstrap.servers": ",".join(self._listeners),
            "security.protocol": "SSL",
            "ssl.ca.pem": self._authority.cert_pem.bytes().decode(),
        }

    def start(self, folder):
        self._keystores = [folder / f"{node.id}.pem" for node in self.nodes]
        for node, listener, keystore in zip(
            self.nodes, self._listeners, self._keystores, strict=True
        ):
            keystore.write_bytes(keystore_of(self._authority.issue_cert("127.0.0.1")))
            tls = {
                "listeners": f"SSL://{listener}",
                "listener.security.protocol.map": PROTOCOLS,
                "ssl.keystore.type": "PEM",
                "ssl.keystore.location": keystore,
            }
            node.format(folder / str(node.id), self._properties | tls, self._cluster_id)
            node.process.start()
            self._running.callback(node.kill)
        for node in self.nodes:
            node.wait_until_ready()

    def restart_second_with_another_authority(self):
        self._keystores[1].write_bytes(keystore_of(trustme.CA().issue_cert("127.0.0.1")))
        self.nodes[1].restart()


def test_the_other_partitions_go_on_also_after_a_restart(
    mongod, admin, database_name, monkeypatch, caplog
):
    monkeypatch.setattr("saferetry._worker.runtime.login_watch._PATIENCE", 0)
    cluster = TlsCluster()
    with (
        Broker(cluster) as kafka,
        closing(Shop(kafka, mongod.uri, admin, database_name)) as shop,
    ):
        for name, replicas in (("__consumer_offsets", [[0]]), (shop.name, [[0], [1]])):
            topic = NewTopic(name, len(replicas), replica_assignment=replicas)
            kafka.admin.create_topics([topic])[name].result(TIMEOUT)
        kafka.wait_for_leaders(shop.name, 2)
        app = shop.app()
        shop.add_insert_handler(app)
        settings = {**cluster.settings, "session.timeout.ms": 10_000, "shutdown_timeout": 2}

        def consume_on_first_broker(value, run):
            shop.produce([value], partition=0)
            eventually(lambda: value in shop.effects or run.done(), TIMEOUT)

        with shop.running(app, **settings) as run:
            consume_on_first_broker("before", run)
            cluster.restart_second_with_another_authority()
            eventually(lambda: "another broker accepts" in caplog.text or run.done(), TIMEOUT)
            consume_on_first_broker("beside", run)
        # A new client asks a broker at random about its topics, so it gets the bad one in time.
        for start in range(3):
            with shop.running(app, **settings) as run:
                consume_on_first_broker(f"start {start}", run)
        assert len(shop.effects) == 5
    assert "certificate verify failed" in caplog.text
