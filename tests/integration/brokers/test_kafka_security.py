"""TLS, SASL and ACLs on a real Kafka broker: the settings take effect, and errors explain what to correct."""

import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

from pillarbox.brokers.kafka import source
from pillarbox.brokers.kafka.source import KafkaSource
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown, Withheld
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError
from pillarbox.events.destination import Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message, messages
from services.access import unique
from tests.support.deadlines import FOREVER
from tests.support.servers.certificates import Authority
from tests.support.servers.kafka_broker import PASSWORD, KafkaBroker

pytestmark = pytest.mark.services


@pytest.fixture
def broker(proxied_kafka: KafkaBroker) -> KafkaBroker:
    return proxied_kafka


# TLS ----------------------------------------------------------------------------------------------------------------


def test_publishing_over_tls_with_a_trusted_ca(broker: KafkaBroker) -> None:
    publish_one(broker, tls(broker.tls_address, broker.authority.ca))


def test_PB_005_untrusted_certificate_is_refused_with_a_clear_error(broker: KafkaBroker, tmp_path: Path) -> None:
    other = Authority(tmp_path / "other").ca
    assert_tls_failure(tls(broker.tls_address, other), "certificate verify failed")
    assert_tls_failure(f"kafka://{broker.tls_address}?security.protocol=SSL", "certificate verify failed")


def test_PB_005_certificate_for_another_host_is_refused_unless_verification_is_off(broker: KafkaBroker) -> None:
    address = broker.tls_address.replace("localhost", "127.0.0.1")
    url = tls(address, broker.authority.ca)
    assert_tls_failure(url, "certificate verify failed")
    with closing(open_publisher(f"{url}&ssl.endpoint.identification.algorithm=none", timeout=10)):
        pass


def test_PB_005_mutual_tls_requires_a_trusted_client_certificate(broker: KafkaBroker, tmp_path: Path) -> None:
    url = tls(broker.mutual_address, broker.authority.ca)
    assert_tls_failure(url, "TLS")
    for authority in (Authority(tmp_path / "strange"), broker.authority):
        authority.issue("client", "shop")
    assert_tls_failure(with_certificate(url, tmp_path / "strange"), "TLS")
    publish_one(broker, with_certificate(url, broker.authority.ca.parent))


@pytest.mark.long
def test_certificates_renewed_on_disk_are_used_without_a_restart(
    broker: KafkaBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Temporarily install an untrusted certificate. A client is rejected only if it has reloaded the files."""
    monkeypatch.setattr(source, "CREDENTIALS_CHECK_SECONDS", 0.2)
    destination = Topic(broker.topic(unique("t")))
    untrusted, certificates = Authority(tmp_path / "strange"), tmp_path / "mine"
    for authority in (untrusted, broker.authority):
        authority.issue("client", "shop")
    renew(certificates, broker.authority)
    url = with_certificate(tls(broker.mutual_address, broker.authority.ca), certificates)
    with (
        closing(open_publisher(url, timeout=8)) as publisher,
        closing(KafkaSource(url, "c", [destination.name])) as consumer,
    ):
        consumer.open()
        assert isinstance(publisher.publish([message(destination, payload=b"1")])[0], Confirmed)
        assert next_body(consumer) == b"1"
        renew(certificates, untrusted)
        assert isinstance(publisher.publish([message(destination, payload=b"2")])[0], (Unavailable, Unknown))
        renew(certificates, broker.authority)
        assert isinstance(publisher.publish([message(destination, payload=b"3")])[0], Confirmed)
        while next_body(consumer) != b"3":
            pass  # Unacknowledged messages are redelivered.


@pytest.mark.long
def test_password_file_is_reloaded_when_it_changes(broker: KafkaBroker, tmp_path: Path) -> None:
    destination, file = Topic(broker.topic(unique("t"))), tmp_path / "password"
    broker.allow_alice(destination.name)
    file.write_text(f"{PASSWORD}\n")
    url = f"kafka://alice@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT&password_file={file}"
    with closing(open_publisher(url, timeout=8)) as publisher:
        for password, outcome in ((PASSWORD, Confirmed), ("no longer", (Unavailable, Unknown)), (PASSWORD, Confirmed)):
            file.write_text(password)
            assert isinstance(publisher.publish([message(destination)])[0], outcome)  # type: ignore[arg-type]


# Passwords ----------------------------------------------------------------------------------------------------------


@pytest.mark.matrix("once")
@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256"])
@pytest.mark.parametrize("over_tls", [True, False])
def test_PB_008_correct_password_is_accepted_and_a_wrong_one_fails_before_the_deadline(
    broker: KafkaBroker, mechanism: str, over_tls: bool
) -> None:
    address = broker.sasl_tls_address if over_tls else broker.sasl_address
    protocol = "SASL_SSL" if over_tls else "SASL_PLAINTEXT"
    trust = f"&ssl.ca.location={broker.authority.ca}" if over_tls else ""
    options = f"security.protocol={protocol}&sasl.mechanism={mechanism}{trust}"
    topic = broker.topic(unique("t"))
    broker.allow_alice(topic)
    with closing(open_publisher(f"kafka://alice:wonderland@{address}?{options}", timeout=10)) as publisher:
        assert kinds(publisher.publish([message(Topic(topic))])) == [Confirmed]
    with pytest.raises(AccessDeniedError) as caught:
        open_publisher(f"kafka://alice:s3cret@{address}?{options}", timeout=FOREVER)
    assert "s3cret" not in str(caught.value)


# Permissions --------------------------------------------------------------------------------------------------------


def test_visible_but_unwritable_topic_is_rejected_without_affecting_others(broker: KafkaBroker) -> None:
    """The topic appears in the metadata, so the missing permission only shows up when a record is sent."""
    allowed, secret = Topic(broker.topic(unique("t"))), Topic(broker.topic(unique("t")))
    broker.allow_alice(allowed.name)
    broker.allow_alice(secret.name, write=False)
    sent = [message(allowed), message(secret), message(allowed), message(secret)]
    with closing(open_publisher(alice(broker), timeout=10)) as publisher:
        outcomes = publisher.publish(sent)
    assert kinds(outcomes[::2]) == [Confirmed] * 2
    assert isinstance(outcomes[1], Rejected)
    assert (outcomes[1].scope, outcomes[1].certain) == ("destination", True)
    assert "authoriz" in outcomes[1].reason.lower()
    assert outcomes[1].cause == "access-denied"
    assert isinstance(outcomes[3], (Rejected, Withheld))


def test_publishing_recovers_once_the_user_is_granted_write_access(
    broker: KafkaBroker,
) -> None:
    """The broker refuses a producer ID, which is fatal. The producer is discarded, and the next one requests an ID."""
    destination = Topic(broker.topic(unique("t")))
    broker.allow_nothing()
    broker.allow_alice(destination.name, write=False)
    with closing(open_publisher(alice(broker), timeout=5)) as publisher:
        for _ in range(3):  # The error can occur during the first publish or before it.
            outcomes = publisher.publish(messages(destination, 10, keys=1))
            assert set(kinds(outcomes[1:])) <= {Unavailable, Unknown, Withheld}
            assert isinstance(outcomes[0], (Unavailable, Unknown))
            assert "Cluster authorization failed" in outcomes[0].reason
            assert outcomes[0].cause == "access-denied"
            assert not (isinstance(outcomes[0], Unknown) and outcomes[0].scope == "event"), (
                "this must not count as an attempt"
            )
        broker.allow_alice(destination.name)
        deadline = time.monotonic() + 20
        while kinds(publisher.publish(messages(destination, 10, keys=1))) != [Confirmed] * 10:
            assert time.monotonic() < deadline


# Helpers ------------------------------------------------------------------------------------------------------------


def tls(address: str, authority: Path) -> str:
    return f"kafka://{address}?security.protocol=SSL&ssl.ca.location={authority}"


def with_certificate(url: str, folder: Path) -> str:
    return f"{url}&ssl.certificate.location={folder / 'client.pem'}&ssl.key.location={folder / 'client.key'}"


def renew(folder: Path, authority: Authority) -> None:
    """Replace the files atomically, as an update of a mounted secret does."""
    folder.mkdir(exist_ok=True)
    for name in ("client.key", "client.pem"):
        shutil.copy(authority.ca.parent / name, folder / f"{name}.new")
        (folder / f"{name}.new").rename(folder / name)


def next_body(consumer: KafkaSource) -> bytes:
    deadline = time.monotonic() + 60
    while not (polled := consumer.poll(0.1, 1)):
        assert time.monotonic() < deadline
    return polled[0].body


def alice(broker: KafkaBroker) -> str:
    return f"kafka://alice:wonderland@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT"


def publish_one(broker: KafkaBroker, url: str) -> None:
    destination = Topic(broker.topic(unique("t")))
    with closing(open_publisher(url, timeout=10)) as publisher:
        assert kinds(publisher.publish([message(destination)])) == [Confirmed]


def assert_tls_failure(url: str, text: str) -> None:
    with pytest.raises(BrokerUnavailableError) as caught:
        open_publisher(url, timeout=4)
    assert "TLS" in str(caught.value)
    assert text in str(caught.value)
    assert "ssl.ca.location" in str(caught.value)


def kinds(outcomes: list[Outcome]) -> list[type]:
    return [type(outcome) for outcome in outcomes]
