"""Apache Kafka with a listener that requires TLS, a SCRAM or OAuth login and ACLs."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import trustme
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)
from cryptography.hazmat.primitives import serialization

from saferetry._tools.lab.ports import reserve_port
from tests.support import eventually, random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

_TIMEOUT = 60.0  # seconds

# An operation, a resource type and a resource name, such as ("READ", "TOPIC", "orders").
# A name that ends with "*" is a prefix.
Permission = tuple[str, str, str]


class SecureBroker(Broker):
    """A broker on which users may do only what ACLs allow. `address` remains unrestricted.

    Args:
        folder: Where the broker's key is written.
        mutual_tls: Whether clients need a certificate too.
        proxy: The address at which clients reach the secure listener, if not its own.

    Attributes:
        authority: Has issued the broker's certificate, and may issue those of clients.
        secure_address: The secure listener as "host:port".
    """

    def __init__(self, folder: Path, *, mutual_tls: bool = False, proxy: str | None = None) -> None:
        self.authority = trustme.CA()
        self.secure_address = f"127.0.0.1:{reserve_port()}"
        self._advertised = proxy or self.secure_address
        keystore = folder / "keystore.pem"
        keystore.write_bytes(keystore_of(self.authority.issue_cert("127.0.0.1")))
        truststore = folder / "truststore.pem"
        self.authority.cert_pem.write_to_path(truststore)
        properties = {
            "listeners": f"SASL_SSL://{self.secure_address}",
            "listener.security.protocol.map": (
                "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_SSL:SASL_SSL"
            ),
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": keystore,
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": truststore,
            "sasl.enabled.mechanisms": "SCRAM-SHA-512,OAUTHBEARER",
            "listener.name.sasl_ssl.oauthbearer.sasl.jaas.config": (  # accepts unsigned tokens
                "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required "
                'unsecuredLoginStringClaim_sub="broker";'
            ),
            "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": (
                "org.apache.kafka.common.security.scram.ScramLoginModule required;"
            ),
            "connections.max.reauth.ms": 3_600_000,  # so that a login ends with its token
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
            "listener.name.sasl_ssl.ssl.client.auth": "required" if mutual_tls else "none",
        }
        cluster = KraftCluster(1, properties)
        cluster.configure(
            "advertised.listeners", f"PLAINTEXT://{cluster.address},SASL_SSL://{self._advertised}"
        )
        super().__init__(cluster)

    def create_user(self, permissions: Iterable[Permission]) -> dict[str, Any]:
        """Create a user with these permissions only, and return its librdkafka settings."""
        user = random_name("user")
        password = self.set_password(user)
        acls = [_allow(user, permission) for permission in permissions]
        for created in self.admin.create_acls(acls).values():
            created.result(_TIMEOUT)
        # The broker applies changes in order, so once it lists the ACLs it also knows the user.
        of_user = AclBindingFilter("ANY", None, "ANY", f"User:{user}", None, "ANY", "ANY")
        eventually(lambda: len(self.admin.describe_acls(of_user).result()) == len(acls), _TIMEOUT)
        return {
            "bootstrap.servers": self._advertised,
            "security.protocol": "SASL_SSL",
            "ssl.ca.pem": self.authority.cert_pem.bytes().decode(),
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.username": user,
            "sasl.password": password,
        }

    def set_password(self, user: str) -> str:
        """Give a user a new password, and return it. Open connections stay logged in."""
        password = random_name("password")
        scram = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
        credential = UserScramCredentialUpsertion(user, scram, password.encode())
        self.admin.alter_user_scram_credentials([credential])[user].result(_TIMEOUT)
        return password


def _allow(user: str, permission: Permission) -> AclBinding:
    operation, kind, name = permission
    pattern = "PREFIXED" if name.endswith("*") else "LITERAL"
    return AclBinding(kind, name.rstrip("*"), pattern, f"User:{user}", "*", operation, "ALLOW")


def keystore_of(certificate: trustme.LeafCert) -> bytes:
    """Return the key and the certificate as PEM. Java reads keys only in PKCS #8."""
    key = serialization.load_pem_private_key(certificate.private_key_pem.bytes(), None)
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return pem + certificate.cert_chain_pems[0].bytes()
