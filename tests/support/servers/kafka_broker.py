"""A separate Kafka broker with a fault proxy, authentication and access control.

A test can freeze, disconnect and kill it without disturbing the shared cluster.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import STDOUT, Popen, run
from typing import NamedTuple

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourcePatternType,
    ResourceType,
)
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from pillarbox.brokers.kafka.joining import read_committed_offsets
from pillarbox_lab.kafka_launcher import KafkaNode, registered_brokers
from pillarbox_lab.ports import free_port
from pillarbox_lab.proxy import FaultProxy
from services.kafka import kafka_jars
from services.layout import Layout
from services.waiting import wait_until
from tests.support.servers.certificates import Authority, subject_of

_HOSTS = {"SSL": "localhost", "SASL_SSL": "localhost", "MUTUAL": "localhost"}
"""The host names of the listeners on which the client verifies the broker's certificate."""

JAAS = "org.apache.kafka.common.security"
PASSWORD = "wonderland"


@dataclass(slots=True)
class KafkaBroker:
    """A single broker with several listeners.

    ``url`` goes through ``proxy``. ``sasl_address`` requires the user ``alice`` with ``PASSWORD``. ``tls_address`` uses
    TLS with a certificate from ``authority``. ``sasl_tls_address`` requires both (PLAIN or SCRAM-SHA-256), and
    ``mutual_address`` requires a client certificate from the same authority.
    """

    proxy: FaultProxy
    folder: Path
    ports: Ports
    authority: Authority
    offsets_replicas: int = 1  # With more replicas than brokers, no consumer group has a coordinator.
    process: Popen[bytes] | None = None

    @property
    def url(self) -> str:
        return f"kafka://127.0.0.1:{self.proxy.port}"

    @property
    def direct(self) -> str:
        """The address that bypasses the proxy."""
        return f"127.0.0.1:{self.ports.direct}"

    @property
    def sasl_address(self) -> str:
        return f"127.0.0.1:{self.ports.sasl}"

    @property
    def tls_address(self) -> str:
        return f"localhost:{self.ports.tls}"

    @property
    def sasl_tls_address(self) -> str:
        return f"localhost:{self.ports.sasl_tls}"

    @property
    def mutual_address(self) -> str:
        return f"localhost:{self.ports.mutual}"

    def admin(self) -> AdminClient:
        return AdminClient({"bootstrap.servers": self.direct, "log_level": 0})

    def topic(self, name: str, partitions: int = 1, **config: str) -> str:
        """Create a topic and wait until its partitions have a leader."""
        admin = self.admin()
        settings = {key.replace("_", "."): value for key, value in config.items()}
        admin.create_topics([NewTopic(name, partitions, 1, config=settings)])[name].result(20)
        self.wait_until_led(name, partitions)
        return name

    def delete(self, topic: str) -> None:
        """Delete a topic, and wait until its name is free."""
        admin = self.admin()
        admin.delete_topics([topic])[topic].result(20)
        wait_until(lambda: topic not in admin.list_topics(timeout=5).topics, 20)

    def configure(self, topic: str, **config: str) -> None:
        """Change these settings of a topic."""
        entries = [
            ConfigEntry(key.replace("_", "."), value, incremental_operation=AlterConfigOpType.SET)
            for key, value in config.items()
        ]
        resource = ConfigResource(ConfigResource.Type.TOPIC, topic, incremental_configs=entries)
        admin = self.admin()
        admin.incremental_alter_configs([resource])[resource].result(10)

    def wait_until_led(self, name: str, partitions: int) -> None:
        """Wait until this many partitions of the topic have a leader."""
        admin = self.admin()

        def count_led() -> int:
            # The metadata of a topic that was just created can be empty.
            metadata = admin.list_topics(name, timeout=5).topics[name]
            return sum(partition.leader >= 0 for partition in metadata.partitions.values())

        wait_until(lambda: count_led() >= partitions, 20)

    def wait_for_coordinator(self, topic: str) -> None:
        """Make a new broker create its offsets topic. An admin client would wait for that until its timeout."""
        with closing(Consumer({"bootstrap.servers": self.direct, "group.id": "any", "log_level": 0})) as client:
            read_committed_offsets(client, [TopicPartition(topic, 0)], 60)

    def allow_alice(self, topic: str, *, write: bool = True) -> None:
        """Let alice describe this topic and, unless ``write`` is false, write to it."""
        self.grant_alice("TOPIC", topic, "DESCRIBE")
        if write:
            self.grant_alice("TOPIC", topic, "WRITE")

    def grant_alice(self, resource: str, name: str, *operations: str) -> None:
        """Allow alice these operations on a resource, such as READ on a GROUP."""
        admin = self.admin()
        for operation in operations:
            binding = AclBinding(resource, name, "LITERAL", "User:alice", "*", operation, "ALLOW")
            admin.create_acls([binding])[binding].result(10)

    def revoke_alice(self, resource: str, name: str, *operations: str) -> None:
        """Undo `grant_alice`."""
        admin = self.admin()
        for operation in operations:
            binding = AclBindingFilter(resource, name, "LITERAL", "User:alice", "*", operation, "ALLOW")
            admin.delete_acls([binding])[binding].result(10)

    def allow_nothing(self) -> None:
        """Delete all ACLs, so that only super users have access."""
        everything = AclBindingFilter(
            ResourceType.ANY, None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY
        )
        admin = self.admin()
        admin.delete_acls([everything])[everything].result(10)

    def log_of(self, topic: str, partition: int = 0) -> Path:
        """Return the partition's first log segment."""
        return self.folder / "data" / f"{topic}-{partition}" / "00000000000000000000.log"

    def start(self) -> None:
        """Start the broker and wait until it is ready."""
        log = self.folder / "log"
        with log.open("ab") as output:
            self.process = process = Popen(self.node().start_command(), stdout=output, stderr=STDOUT)
        wait_until(lambda: process.poll() is not None or registered_brokers(self.direct), 180, "the Kafka broker")
        assert process.poll() is None, log.read_text(errors="replace")[-2_000:]

    def node(self) -> KafkaNode:
        return KafkaNode(1, kafka_jars(Layout.of_checkout()), self.folder / "data", _settings(self))

    def kill(self) -> None:
        """Kill the broker, even if it is frozen, and wait until it has exited."""
        if self.process is not None:
            self.process.kill()
            self.process.wait(10)


@contextmanager
def kafka_broker(*, offsets_replicas: int = 1) -> Iterator[KafkaBroker]:
    """Start a broker (about 5 s) and stop it afterwards."""
    folder = Path(tempfile.mkdtemp(prefix="pillarbox-kafka-"))
    first_port = free_port(len(Ports._fields))
    ports = Ports(*range(first_port, first_port + len(Ports._fields)))
    try:
        with FaultProxy("127.0.0.1", ports.plain) as proxy:
            broker = KafkaBroker(proxy, folder, ports, Authority(folder / "tls"), offsets_replicas)
            broker.authority.issue("server", "localhost")
            command = broker.node().format_command("--add-scram", f"SCRAM-SHA-256=[name=alice,password={PASSWORD}]")
            with (folder / "log").open("wb") as log:
                run(command, stdout=log, stderr=STDOUT, check=True, timeout=60)
            try:
                broker.start()
                yield broker
            finally:
                broker.kill()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


class Ports(NamedTuple):
    """The broker's ports. The ``plain`` listener advertises the proxy's port instead of its own."""

    plain: int
    direct: int
    sasl: int
    tls: int
    sasl_tls: int
    mutual: int
    controller: int


def _settings(broker: KafkaBroker) -> dict[str, object]:
    ports = broker.ports
    listeners = {
        "PLAINTEXT": ports.plain,
        "DIRECT": ports.direct,
        "SASL_PLAINTEXT": ports.sasl,
        "SSL": ports.tls,
        "SASL_SSL": ports.sasl_tls,
        "MUTUAL": ports.mutual,
    }
    advertised = listeners | {"PLAINTEXT": broker.proxy.port}
    protocols = {name: name for name in listeners} | {"DIRECT": "PLAINTEXT", "MUTUAL": "SSL", "CONTROLLER": "PLAINTEXT"}
    return {
        "process.roles": "broker,controller",
        "controller.quorum.voters": f"1@127.0.0.1:{ports.controller}",
        "listeners": _addresses(listeners | {"CONTROLLER": ports.controller}),
        "advertised.listeners": _addresses(advertised),
        "inter.broker.listener.name": "DIRECT",
        "listener.security.protocol.map": ",".join(f"{name}:{protocol}" for name, protocol in protocols.items()),
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,OAUTHBEARER",
        **_passwords("sasl_plaintext"),
        **_passwords("sasl_ssl"),
        **_tls(broker),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": f"User:ANONYMOUS;User:{subject_of('shop')}",
        "offsets.topic.replication.factor": broker.offsets_replicas,
        # The first consumer group or transaction would otherwise wait until 50 partitions have been created.
        "offsets.topic.num.partitions": 1,
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
        "auto.create.topics.enable": "true",  # Kafka's default
        "group.initial.rebalance.delay.ms": 3000,  # Kafka's default
    }


def _passwords(listener: str) -> dict[str, str]:
    return {
        f"listener.name.{listener}.plain.sasl.jaas.config": (
            f'{JAAS}.plain.PlainLoginModule required user_alice="{PASSWORD}";'
        ),
        f"listener.name.{listener}.scram-sha-256.sasl.jaas.config": f"{JAAS}.scram.ScramLoginModule required;",
        # Accepts unsigned tokens.
        f"listener.name.{listener}.oauthbearer.sasl.jaas.config": (
            f'{JAAS}.oauthbearer.OAuthBearerLoginModule required unsecuredLoginStringClaim_sub="broker";'
        ),
    }


def _tls(broker: KafkaBroker) -> dict[str, object]:
    folder = broker.folder / "tls"
    keystore = folder / "both.pem"
    key = load_pem_private_key((folder / "server.key").read_bytes(), password=None)
    pkcs8 = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())  # Kafka reads only this format.
    keystore.write_bytes(pkcs8 + (folder / "server.pem").read_bytes())
    return {
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": keystore,
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": broker.authority.ca,
        "listener.name.mutual.ssl.client.auth": "required",
    }


def _addresses(listeners: dict[str, int]) -> str:
    return ",".join(f"{name}://{_HOSTS.get(name, '127.0.0.1')}:{port}" for name, port in listeners.items())
