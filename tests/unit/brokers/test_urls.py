"""Parsing and validation of broker URLs. Passwords must never appear in error messages."""

import ssl
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.brokers.rabbitmq.publisher import RabbitPublisher
from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
from pillarbox.brokers.registry import registered_schemes
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.errors import InvalidUrlError, MissingDependencyError
from pillarbox_lab.brokers import make_publisher, open_publisher
from tests.support.brokers.missing_clients import hide_client
from tests.support.servers.certificates import Authority


def test_PB_002_an_unknown_scheme_lists_the_known_ones() -> None:
    with pytest.raises(InvalidUrlError) as caught:
        open_publisher("pulsar://localhost")
    for scheme in registered_schemes():
        assert scheme in str(caught.value)


def test_PB_002_a_database_url_points_to_the_database_broker() -> None:
    with pytest.raises(InvalidUrlError, match=r"write database\+ before its URL"):
        ResolvedBroker.of("postgresql+psycopg://app@db/shop")


@pytest.mark.parametrize("invalid", ["", "s3cret", "no colon here"])
def test_PB_002_text_without_a_scheme_is_not_echoed_in_the_error(invalid: str) -> None:
    with pytest.raises(InvalidUrlError) as caught:
        ResolvedBroker.of(invalid)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        "kafka://",
        "kafka:topic",
        "kafka://host:port",
        "kafka://host:0",
        "kafka://host:70000",
        "kafka://host/topic",
        "kafka://a,,b",
        "kafka://host?acks=1",
        "kafka://host?enable.idempotence=false",
        "kafka://host?bootstrap.servers=other",
        "amqp://",
        "amqp://u:s3cret@",
        "amqp://u:s3cret@host:x/",
        "amqp://u:s3#cret@host/",
        "amqp://u:s3cret/x@host/",
        "amqp://u:s3cret?x@host/",
        "kafka://[::1",
        "amqp://host/?heartbeat=0",
        "amqp://host/?heartbeat=soon",
        "amqp://host/?hartbeat=5",
        "amqps://host/?ca=/no/such/file",
        "amqps://host/?verify=perhaps",
        "database",
        "database+",
        "database+nonsense://host/shop",
    ],
)
def test_PB_002_invalid_url_error_explains_the_fix(url: str) -> None:
    with pytest.raises(InvalidUrlError) as caught:
        make_publisher(url)
    assert caught.value.fix
    assert "s3cret" not in str(caught.value)


def test_missing_client_error_includes_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """PB-003 for each broker, with the client's package hidden."""
    kafka, rabbitmq = ("kafka://h", "confluent_kafka", "kafka"), ("amqps://h", "pika", "rabbitmq")
    for url, client, extra in (kafka, rabbitmq, ("nats://h", "nats", "nats"), ("sqs://eu-west-1", "boto3", "sqs")):
        hide_client(monkeypatch, client, extra)
        with pytest.raises(MissingDependencyError) as caught:
            make_publisher(url)
        assert f"pip install 'pillarbox[{extra}]'" in str(caught.value)


def test_the_registry_imports_no_client() -> None:
    clients = {"pika", "confluent_kafka", "nats", "boto3"}
    code = f"import sys, pillarbox, pillarbox.brokers.registry; print({clients} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "set()\n"


def test_every_scheme_creates_a_matching_publisher() -> None:
    urls = {
        "database": "database+sqlite:///x",
        "kafka": "kafka://h",
        "amqp": "amqp://h",
        "amqps": "amqps://h",
        "nats": "nats://h",
        "sns": "sns://eu-west-1?account=123456789012",
        "sqs": "sqs://eu-west-1?account=123456789012",
        "redis": "redis://h",
        "rediss": "rediss://h",
    }
    assert urls.keys() == set(registered_schemes())
    for scheme, url in urls.items():
        publisher = make_publisher(url)
        assert scheme.startswith(publisher.capabilities.scheme)
        publisher.close()


def test_memory_is_no_broker_and_is_not_offered() -> None:
    with pytest.raises(InvalidUrlError, match="Unknown broker URL scheme 'memory'") as raised:
        make_publisher("memory://")

    assert "memory" not in raised.value.fix


def test_kafka_url_lists_brokers_and_passes_options_to_the_client() -> None:
    config, redacted, *_ = parse_kafka_url("kafka://a:1,b,[::1]:9093?linger.ms=1&compression.type=lz4", timeout=20)
    assert config["bootstrap.servers"] == "a:1,b:9092,[::1]:9093"
    assert (config["linger.ms"], config["compression.type"]) == ("1", "lz4")
    assert (config["acks"], config["enable.idempotence"], config["partitioner"]) == ("all", True, "murmur2_random")
    assert redacted == "kafka://a:1,b,[::1]:9093"


def test_kafka_credentials_use_tls_by_default() -> None:
    config, redacted, *_ = parse_kafka_url("kafka://us%40er:p%2Fw@host", timeout=20)
    assert (config["sasl.username"], config["sasl.password"]) == ("us@er", "p/w")
    assert (config["security.protocol"], config["sasl.mechanism"]) == ("SASL_SSL", "PLAIN")
    assert "p/w" not in redacted
    assert "p%2Fw" not in redacted
    plain, *_ = parse_kafka_url(
        "kafka://u:p@h?security.protocol=SASL_PLAINTEXT&sasl.mechanism=SCRAM-SHA-512", timeout=20
    )
    assert (plain["security.protocol"], plain["sasl.mechanism"]) == ("SASL_PLAINTEXT", "SCRAM-SHA-512")


def test_an_amqp_URL_is_read_as_rabbitmq_does() -> None:
    nodes, redacted, *_ = parse_rabbitmq_url("amqp://us%40er:p%2Fw@h1:1,h2/my%2Fhost?heartbeat=7", connect_timeout=3)
    first, second = nodes
    assert (first.host, first.port, second.host, second.port) == ("h1", 1, "h2", 5672)
    assert (first.virtual_host, first.heartbeat, first.socket_timeout) == ("my/host", 7, 3)
    assert (first.credentials.username, first.credentials.password) == ("us@er", "p/w")
    assert redacted == "amqp://h1:1,h2/my%2Fhost"
    for url in ("amqp://h", "amqp://h/", "amqp://h/%2F"):
        (node,), *_ = parse_rabbitmq_url(url, connect_timeout=3)
        assert (node.virtual_host, node.credentials.username) == ("/", "guest")


@pytest.mark.parametrize(
    ("url", "seconds"), [("amqp://u:p,w@h/a,b?allow_delivery_limit=x,y,z", 4), ("amqp://h1,h2,h3,h4", 1)]
)
def test_the_amqp_publisher_divides_its_connect_timeout_among_the_hosts_only(url: str, seconds: float) -> None:
    parsed_url = RabbitPublisher(url, timeout=8)._url  # noqa: SLF001 - only a frozen cluster would show the timeouts
    assert {node.socket_timeout for node in parsed_url.nodes} == {seconds}


def test_amqps_verifies_the_server_by_default() -> None:
    (checked,), *_ = parse_rabbitmq_url("amqps://h", connect_timeout=3)
    (unchecked,), *_ = parse_rabbitmq_url("amqps://h?verify=no", connect_timeout=3)
    assert checked.port == 5671
    assert checked.ssl_options.context.verify_mode == ssl.CERT_REQUIRED
    assert checked.ssl_options.context.check_hostname
    assert unchecked.ssl_options.context.verify_mode == ssl.CERT_NONE


@given(st.text(max_size=40))
def test_any_text_is_parsed_or_raises_invalid_url_error(text: str) -> None:
    for scheme in ("kafka", "amqp", ""):
        try:
            make_publisher(f"{scheme}:{text}").close()
            make_publisher(f"{scheme}://{text}").close()
        except InvalidUrlError:
            pass


def test_renewed_certificates_and_passwords_are_used_once_they_are_readable(tmp_path: Path) -> None:
    authority, password = Authority(tmp_path / "tls"), tmp_path / "password"
    password.write_text("old\n")
    nodes, *_ = parse_rabbitmq_url(f"amqps://relay@h?ca={authority.ca}&password_file={password}", connect_timeout=3)
    before = nodes[0]
    assert (before.credentials.password, nodes[0].ssl_options.context) == ("old", before.ssl_options.context)
    password.write_text("new")
    authority.ca.write_bytes(b"half written")
    between = nodes[0]
    assert (between.credentials.password, between.ssl_options.context) == ("new", before.ssl_options.context)
    authority.ca.write_bytes(Authority(tmp_path / "next").ca.read_bytes())
    assert nodes[0].ssl_options.context is not before.ssl_options.context


def test_PB_002_password_file_requires_a_user_and_excludes_an_inline_password(tmp_path: Path) -> None:
    for url in ("amqp://h?password_file=x", "kafka://u:p@h?password_file=x", f"nats://u@h?password_file={tmp_path}/no"):
        with pytest.raises(InvalidUrlError, match="password"):
            make_publisher(url)


def test_threads_can_import_the_components_of_one_adapter_at_the_same_time() -> None:
    """``pillarbox run`` does so. The client must not be imported yet, so this needs a new process."""
    code = """
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pillarbox.brokers.resolved import ResolvedBroker

broker = ResolvedBroker.of("nats://h")
sys.setswitchinterval(1e-5)
with ThreadPoolExecutor() as pool:
    list(pool.map(broker.load, ["source", "subscriptions", "publisher", "topic_reader"]))
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
