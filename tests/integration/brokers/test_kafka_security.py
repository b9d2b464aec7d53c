"""TLS, SASL and access control on a real broker: settings go through, and a refusal says what to correct."""

import base64
import json
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

from pillarbox import Consumer, Event, Outbox, Received, install, relay_for, sqlite_engine
from pillarbox.brokers.kafka import source
from pillarbox.brokers.kafka.source import KafkaSource
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown, Withheld
from pillarbox.brokers.registry import open_publisher
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import message, messages
from tests.certificates import Authority
from tests.deadlines import FOREVER
from tests.kafka_broker import PASSWORD, KafkaBroker
from tests.servers import unique

pytestmark = pytest.mark.services


@pytest.fixture
def broker(lone_kafka: KafkaBroker) -> KafkaBroker:
    return lone_kafka


# TLS ----------------------------------------------------------------------------------------------------------------


def test_events_go_over_TLS_to_a_broker_whose_authority_is_trusted(broker: KafkaBroker) -> None:
    publish_one(broker, tls(broker.tls_address, broker.authority.ca))


def test_PB_005_a_certificate_of_an_unknown_authority_is_refused_in_plain_words(
    broker: KafkaBroker, tmp_path: Path
) -> None:
    other = Authority(tmp_path / "other").ca
    refused_by_tls(tls(broker.tls_address, other), "certificate verify failed")
    refused_by_tls(f"kafka://{broker.tls_address}?security.protocol=SSL", "certificate verify failed")


def test_PB_005_a_certificate_for_another_name_is_refused_unless_told_otherwise(broker: KafkaBroker) -> None:
    address = broker.tls_address.replace("localhost", "127.0.0.1")
    url = tls(address, broker.authority.ca)
    refused_by_tls(url, "certificate verify failed")
    with closing(open_publisher(f"{url}&ssl.endpoint.identification.algorithm=none", deadline=10)):
        pass


def test_PB_005_a_broker_that_asks_for_a_certificate_wants_one_it_trusts(broker: KafkaBroker, tmp_path: Path) -> None:
    url = tls(broker.mutual_address, broker.authority.ca)
    refused_by_tls(url, "TLS")
    for authority in (Authority(tmp_path / "strange"), broker.authority):
        authority.issue("client", "shop")
    refused_by_tls(with_certificate(url, tmp_path / "strange"), "TLS")
    publish_one(broker, with_certificate(url, broker.authority.ca.parent))


def test_certificates_renewed_on_disk_are_used_without_a_restart(
    broker: KafkaBroker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By publisher and consumer. A strange one shows it: only who reads the files again is refused with it."""
    monkeypatch.setattr(source, "RENEW_SECONDS", 0.2)
    there = Topic(broker.topic(unique("t")))
    strange, mine = Authority(tmp_path / "strange"), tmp_path / "mine"
    for authority in (strange, broker.authority):
        authority.issue("client", "shop")
    renew(mine, broker.authority)
    url = with_certificate(tls(broker.mutual_address, broker.authority.ca), mine)
    with (
        closing(open_publisher(url, deadline=8)) as publisher,
        closing(KafkaSource(url, "c", [there.name])) as consumer,
    ):
        consumer.open()
        assert isinstance(publisher.publish([message(there, payload=b"1")])[0], Confirmed)
        assert next_body(consumer) == b"1"
        renew(mine, strange)
        assert isinstance(publisher.publish([message(there, payload=b"2")])[0], (Unavailable, Unknown))
        renew(mine, broker.authority)
        assert isinstance(publisher.publish([message(there, payload=b"3")])[0], Confirmed)
        while next_body(consumer) != b"3":
            pass  # what was not acknowledged comes again


def test_a_password_is_read_from_its_file_again_when_that_changes(broker: KafkaBroker, tmp_path: Path) -> None:
    there, file = Topic(broker.topic(unique("t"))), tmp_path / "password"
    broker.allow_alice(there.name)
    file.write_text(f"{PASSWORD}\n")
    url = f"kafka://alice@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT&password_file={file}"
    with closing(open_publisher(url, deadline=8)) as publisher:
        for password, outcome in ((PASSWORD, Confirmed), ("no longer", (Unavailable, Unknown)), (PASSWORD, Confirmed)):
            file.write_text(password)
            assert isinstance(publisher.publish([message(there)])[0], outcome)  # type: ignore[arg-type]


# Passwords ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256"])
@pytest.mark.parametrize("over_tls", [True, False])
def test_PB_008_a_password_opens_and_a_wrong_one_is_refused_before_the_deadline(
    broker: KafkaBroker, mechanism: str, over_tls: bool
) -> None:
    address = broker.sasl_tls_address if over_tls else broker.sasl_address
    protocol = "SASL_SSL" if over_tls else "SASL_PLAINTEXT"
    trust = f"&ssl.ca.location={broker.authority.ca}" if over_tls else ""
    options = f"security.protocol={protocol}&sasl.mechanism={mechanism}{trust}"
    topic = broker.topic(unique("t"))
    broker.allow_alice(topic)
    with closing(open_publisher(f"kafka://alice:wonderland@{address}?{options}", deadline=10)) as publisher:
        assert kinds(publisher.publish([message(Topic(topic))])) == [Confirmed]
    with pytest.raises(AccessDeniedError) as caught:
        open_publisher(f"kafka://alice:s3cret@{address}?{options}", deadline=FOREVER)
    assert "s3cret" not in str(caught.value)


def test_relay_and_consumer_ask_the_applications_function_for_a_token(broker: KafkaBroker, tmp_path: Path) -> None:
    asked: list[str] = []

    def token(_config: str) -> tuple[str, float]:
        asked.append("for a token")
        until = time.time() + 300
        parts = ({"alg": "none"}, {"sub": "ANONYMOUS", "iat": time.time(), "exp": until})
        coded = [base64.urlsafe_b64encode(json.dumps(one).encode()).decode().rstrip("=") for one in parts]
        return ".".join([*coded, ""]), until

    options = {"config": {"oauth_cb": token}}
    url = f"kafka://{broker.sasl_address}?security.protocol=SASL_PLAINTEXT&sasl.mechanism=OAUTHBEARER"
    engine, topic = sqlite_engine(f"sqlite:///{tmp_path / 'shop.db'}"), broker.topic(unique("t"))
    install(engine)
    with engine.begin() as connection:
        Outbox(bind=engine).add(connection, Event({}, type="order.created"), to=topic)
    relay = relay_for(engine, url, options=options)
    relay.run(until_empty=True, broker_timeout=20)
    assert (relay.stats.sent, bool(asked)) == (1, True)
    asked.clear()
    consumer = Consumer("stock", database=engine, broker=url, sources=[topic], broker_options=options)

    @consumer.on("order.created")
    def take(event: Received[object]) -> None: ...

    with consumer.start() as running:
        running.wait_until(lambda: consumer.stats.applied == 1, 30)
    assert asked


# Rights -------------------------------------------------------------------------------------------------------------


def test_a_topic_that_may_be_seen_but_not_written_is_told_apart_from_its_neighbours(broker: KafkaBroker) -> None:
    """The broker says so only to the record itself: the metadata shows the topic."""
    mine, secret = Topic(broker.topic(unique("t"))), Topic(broker.topic(unique("t")))
    broker.allow_alice(mine.name)
    broker.allow_alice(secret.name, write=False)
    sent = [message(mine), message(secret), message(mine), message(secret)]
    with closing(open_publisher(alice(broker), deadline=10)) as publisher:
        outcomes = publisher.publish(sent)
    assert kinds(outcomes[::2]) == [Confirmed] * 2
    assert isinstance(outcomes[1], Rejected)
    assert outcomes[1].destination_wide
    assert "authoriz" in outcomes[1].reason.lower()
    assert isinstance(outcomes[3], (Rejected, Withheld))


def test_a_user_who_may_write_nowhere_gets_no_producer_and_one_as_soon_as_he_may(
    broker: KafkaBroker,
) -> None:
    """A fatal error: the broker gives no producer id. The producer is thrown away, and the next one asks anew."""
    there = Topic(broker.topic(unique("t")))
    broker.allow_nothing()
    broker.allow_alice(there.name, write=False)
    with closing(open_publisher(alice(broker), deadline=5)) as publisher:
        for _ in range(3):  # the first one meets the error, or a producer that has met it already
            outcomes = publisher.publish(messages(there, 10, keys=1))
            assert set(kinds(outcomes[1:])) <= {Unavailable, Unknown, Withheld}
            assert isinstance(outcomes[0], (Unavailable, Unknown))
            assert "Cluster authorization failed" in outcomes[0].reason
            assert not getattr(outcomes[0], "destination_healthy", False), "nobody is charged"
        broker.allow_alice(there.name)
        deadline = time.monotonic() + 20
        while kinds(publisher.publish(messages(there, 10, keys=1))) != [Confirmed] * 10:
            assert time.monotonic() < deadline


# Helpers ------------------------------------------------------------------------------------------------------------


def tls(address: str, authority: Path) -> str:
    return f"kafka://{address}?security.protocol=SSL&ssl.ca.location={authority}"


def with_certificate(url: str, folder: Path) -> str:
    return f"{url}&ssl.certificate.location={folder / 'client.pem'}&ssl.key.location={folder / 'client.key'}"


def renew(folder: Path, authority: Authority) -> None:
    """As a mounted secret is: new files take the places of the old ones."""
    folder.mkdir(exist_ok=True)
    for name in ("client.key", "client.pem"):
        shutil.copy(authority.ca.parent / name, folder / f"{name}.new")
        (folder / f"{name}.new").rename(folder / name)


def next_body(consumer: KafkaSource) -> bytes:
    deadline = time.monotonic() + 60
    while not (found := consumer.poll(0.1, 1)):
        assert time.monotonic() < deadline
    return found[0].body


def alice(broker: KafkaBroker) -> str:
    return f"kafka://alice:wonderland@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT"


def publish_one(broker: KafkaBroker, url: str) -> None:
    there = Topic(broker.topic(unique("t")))
    with closing(open_publisher(url, deadline=10)) as publisher:
        assert kinds(publisher.publish([message(there)])) == [Confirmed]


def refused_by_tls(url: str, text: str) -> None:
    with pytest.raises(BrokerUnavailableError) as caught:
        open_publisher(url, deadline=4)
    assert "TLS" in str(caught.value)
    assert text in str(caught.value)
    assert "ssl.ca.location" in str(caught.value)


def kinds(outcomes: list[Outcome]) -> list[type]:
    return [type(outcome) for outcome in outcomes]
