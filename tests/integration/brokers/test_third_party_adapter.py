"""A separately installed package registers its own URL scheme, and a relay and a consumer use it."""

import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path

import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, Outbox, Pillarbox, Received, Topic, relay_for
from pillarbox.brokers.registry import find_adapter, get_adapter, registered_schemes
from pillarbox.db.migrations.install import install
from pillarbox.db.schema import inbox_event
from pillarbox.errors import InvalidConsumerError, InvalidUrlError, MissingDependencyError
from pillarbox.wiring.brokers import import_broker
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message
from services.waiting import wait_until
from tests.support.brokers.memory_source import MemorySource
from tests.support.cli.processes import Cli
from tests.support.paths import ROOT, python_path

ENTRY_POINTS = """
[pillarbox.brokers]
pigeon = pigeon_broker:ADAPTER
pigeon-without-client = pigeon_broker:WITHOUT_CLIENT
pigeon-not-an-adapter = pigeon_broker:BrokerAdapter
pigeon-only-source = pigeon_broker:ONLY_SOURCE
kafka = pigeon_broker:ADAPTER
"""

PACKAGE = """
from pillarbox.brokers import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pigeon_client:PigeonPublisher",
    source="pigeon_client:create_source",
    declare_queues="pigeon_client:declare_queues",
    install=lambda url, **options: [f"Registered the sender at {url}."],
    connection_options=["login"],
)
ONLY_SOURCE = BrokerAdapter(source="pigeon_client:create_source")
WITHOUT_CLIENT = BrokerAdapter(publisher="pigeon_sdk:Publisher", client_module="pigeon_sdk", requirement="pigeon[sdk]")
"""

CLIENT = """
from pillarbox.brokers import Confirmed, Publisher, PublisherCapabilities, QueueReport, publish_one_by_one
from tests.support.brokers.memory_source import MemoryBroker

SERVER = MemoryBroker()
URL = "pigeon://loft"
RECEIVED = {}


class PigeonPublisher(Publisher):
    capabilities = PublisherCapabilities(scheme="pigeon", positions=False, headers=True)

    def __init__(self, url, *, timeout, **options):
        RECEIVED["publisher"] = options
        self.timeout = timeout

    def publish(self, messages, unordered=()):
        return publish_one_by_one(messages, unordered, self.send, self.timeout)

    def send(self, message):
        SERVER.send(message)
        return Confirmed()


class PigeonBroker:
    source = SERVER.source


def create_source(url, consumer, sources, **options):
    RECEIVED[consumer] = options
    return SERVER.source(consumer, sources)


def declare_queues(queues):
    RECEIVED["queues"] = [(queue.url, queue.options, queue.consumer, queue.source) for queue in queues]
    return [QueueReport(queue.consumer, queue.source, queue=queue.source) for queue in queues]
"""


@pytest.fixture(autouse=True)
def installed_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    metadata = tmp_path / "pigeon_broker-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: pigeon-broker\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text(ENTRY_POINTS)
    (tmp_path / "pigeon_broker.py").write_text(PACKAGE)
    (tmp_path / "pigeon_client.py").write_text(CLIENT)
    monkeypatch.syspath_prepend(tmp_path)
    find_adapter.cache_clear()
    yield
    find_adapter.cache_clear()
    for module in ("pigeon_broker", "pigeon_client"):
        sys.modules.pop(module, None)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    engine = create_engine(f"sqlite:///{tmp_path / 'shop.db'}")
    install(engine)
    yield engine
    engine.dispose()


def test_a_relay_and_a_consumer_use_the_registered_scheme(engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        Outbox(engine).add(session, Event({"total": 7}, type="order.created", key="order-1"), to="orders")
    relay_for(engine, "pigeon://loft").run(until_empty=True)

    consumer, payloads = Consumer("billing", database=engine, broker="pigeon://loft", sources=["orders"]), []

    @consumer.on("order.created")
    def record(event: Received, session: Session) -> None:
        payloads.append(event.payload)

    with consumer.start() as running:
        running.wait_until(lambda: running.stats.applied == 1)
    assert payloads == [{"total": 7}]


def test_consumers_inherit_only_the_connection_options_of_their_own_broker(engine: Engine) -> None:
    options = {"login": {"token": "secret"}, "compress": True}
    pillarbox = Pillarbox(engine, broker="pigeon://loft", broker_options=options)
    pillarbox.publisher().publish([message(Topic("orders"))])
    pillarbox.consumer("tuned", sources=["orders"], broker_options={"login": {"name": "a"}, "prefetch": 5})
    pillarbox.consumer("plain", sources=["orders"])
    pillarbox.consumer("elsewhere", sources=["orders"], broker="pigeon://other")
    for consumer in pillarbox.consumers.values():
        consumer.on("order.created")(lambda event: None)
        with consumer.start():
            pass

    received = sys.modules["pigeon_client"].RECEIVED
    assert received == {
        "publisher": {"login": {"token": "secret"}, "compress": True},
        "tuned": {"login": {"token": "secret", "name": "a"}, "prefetch": 5},
        "plain": {"login": {"token": "secret"}},
        "elsewhere": {},
    }


def test_an_adapter_declares_the_queues_of_all_consumers_together(engine: Engine) -> None:
    options = {"login": "secret"}
    pillarbox = Pillarbox(engine, broker="pigeon://loft", broker_options=options, run_relay=True, run_consumers=True)
    for name in ("stock", "mail"):
        pillarbox.consumer(name, sources=["orders"]).on("order.created")(lambda event: None)
    with pillarbox.running():
        queues = wait_until(lambda: sys.modules["pigeon_client"].RECEIVED.get("queues"))
    assert queues == [("pigeon://loft", options, name, "orders") for name in ("stock", "mail")]


def test_init_calls_the_install_hook(tmp_path: Path, sqlite_url: str) -> None:
    arguments = ("init", "--database", sqlite_url, "--broker", "pigeon://loft")
    finished = Cli(tmp_path).run(*arguments, env={"PYTHONPATH": python_path(tmp_path, ROOT)})

    assert finished.code == 0, finished.err
    assert "Registered the sender at pigeon://loft." in finished.out


@pytest.mark.long
def test_the_doctor_accepts_an_adapter_that_only_consumes(tmp_path: Path, sqlite_url: str) -> None:
    install(sqlite_url, ["inbox"])
    arguments = ("doctor", "--database", sqlite_url, "--broker", "pigeon-only-source://loft")
    finished = Cli(tmp_path).run(*arguments, env={"PYTHONPATH": python_path(tmp_path, ROOT)})

    assert finished.code == 0, finished.out + finished.err


def test_an_imported_url_keeps_its_options(engine: Engine) -> None:
    Pillarbox(engine, broker="pigeon_client:URL", broker_options={"login": "secret"}).publisher()
    assert sys.modules["pigeon_client"].RECEIVED["publisher"] == {"login": "secret"}


def test_a_consumer_refuses_an_object_that_creates_sources(engine: Engine) -> None:
    """Without a URL, it would have no heartbeat, pruning or pause."""
    broker = import_module("pigeon_client").PigeonBroker()
    with pytest.raises(InvalidConsumerError, match=r"cannot read from <PigeonBroker>.*register a BrokerAdapter"):
        Consumer("stock", database=engine, broker=broker, sources=["orders"])


def test_a_source_that_cannot_report_an_outage_is_refused(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(MemorySource, "outage_reason", raising=False)
    import_module("pigeon_client").SERVER.declare("orders")
    consumer = Consumer("stock", database=engine, broker="pigeon://loft", sources=["orders"])
    consumer.on("order.created")(lambda event: None)

    with pytest.raises(InvalidConsumerError, match="lacks outage_reason"), consumer.start():
        pass


def test_a_consumer_that_cannot_prune_names_the_missing_hook(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("PILLARBOX_RETENTION__INTERVAL", "0.1")
    with engine.begin() as connection:
        record = {"consumer": "stock", "event_id": "old", "applied_at": datetime(2020, 1, 1, tzinfo=UTC)}
        connection.execute(inbox_event.insert(), record)
    import_module("pigeon_client").SERVER.declare("orders")
    consumer = Consumer("stock", database=engine, broker="pigeon://loft", sources=["orders"])
    consumer.on("order.created")(lambda event: None)

    with consumer.start() as running:
        running.wait_until(lambda: "old inbox records are kept" in caplog.text)

    assert "Add `oldest_message_age` to the BrokerAdapter" in caplog.text


def test_the_client_is_not_imported_before_it_is_needed() -> None:
    assert "pigeon" in registered_schemes()
    Consumer("billing", database="sqlite://", broker="pigeon://loft", sources=["orders"])
    assert "pigeon_client" not in sys.modules


def test_a_missing_client_library_names_the_adapters_requirement() -> None:
    with pytest.raises(MissingDependencyError, match=r"pip install 'pigeon\[sdk\]'"):
        open_publisher("pigeon-without-client://loft")


def test_a_component_that_the_adapter_omits_is_reported() -> None:
    with pytest.raises(InvalidUrlError, match="has no `subscriptions`"):
        import_broker("pigeon:").load("subscriptions")


def test_an_entry_point_must_refer_to_an_adapter() -> None:
    with pytest.raises(InvalidUrlError, match="is not a BrokerAdapter"):
        open_publisher("pigeon-not-an-adapter://loft")


def test_a_built_in_scheme_cannot_be_overridden() -> None:
    assert get_adapter("kafka").client_module == "confluent_kafka"
