"""The behavior that all broker sandboxes share, tested on the database broker, Kafka and RabbitMQ."""

import time
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from uuid import UUID, uuid4

import pika
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from pillarbox import Event
from pillarbox.brokers.publishing import Confirmed
from pillarbox.errors import BrokerUnavailableError, InvalidUrlError
from pillarbox.events.event import to_message
from pillarbox_lab import sandboxes
from pillarbox_lab.brokers import make_source, open_publisher
from pillarbox_lab.errors import LabError
from pillarbox_lab.model import NotVisible
from pillarbox_lab.ports import Address
from pillarbox_lab.sandboxes import BrokerSandbox, broker_sandbox, check_name_conflicts, remove_leftovers
from pillarbox_lab.sandboxes.reservations import OWNERSHIP_MARKER, PREFIX, locally_reserved_names
from services.access import PREFIX as SETTING
from services.access import bootstrap_of, fresh_virtual_host, read_settings, unique
from tests.support.deadlines import FOREVER
from tests.support.plugins.services_fixtures import require_server
from tests.support.servers.rabbitmq_broker import queue_name


@pytest.fixture(autouse=True, scope="module")
def state_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture(scope="module", params=["database", "kafka", "rabbitmq"])
def broker_name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def server(broker_name: str, request: pytest.FixtureRequest) -> Iterator[str | None]:
    """The URL passed to the lab, or None for the database broker. RabbitMQ gets a virtual host for this module."""
    if broker_name == "database":
        yield None
    elif broker_name == "kafka":
        yield require_server(request, "kafka").url
    else:
        management = read_settings().get(f"{SETTING}RABBITMQ_MANAGEMENT")
        with fresh_virtual_host(require_server(request, "rabbitmq").url, management) as url:
            yield f"{url}?management={management}" if management else url


@pytest.fixture
def sandbox(server: str | None) -> Iterator[BrokerSandbox]:
    with broker_sandbox(server, "W3-S1") as created:
        yield created


def _send(sandbox: BrokerSandbox, count: int) -> list[UUID]:
    ids = [uuid4() for _ in range(count)]
    with closing(open_publisher(sandbox.url)) as publisher:
        messages = [
            to_message(
                Event({"celsius": n}, type="lab.test", aggregate=("device", n)),
                sandbox.destination,
                event_id=event_id,
                occurred_at=datetime.now(UTC),
            )
            for n, event_id in enumerate(ids)
        ]
        assert all(isinstance(result, Confirmed) for result in publisher.publish(messages))
    return ids


def _read_and_acknowledge(sandbox: BrokerSandbox, consumer: str, count: int) -> None:
    source = make_source(sandbox.url, consumer, [sandbox.source(consumer)], sandbox.source_options())
    source.open()
    deadline, seen = time.monotonic() + 30, 0
    while seen < count:
        assert time.monotonic() < deadline
        batch = source.poll(0.2, count)
        source.acknowledge(batch)
        seen += len(batch)
    source.close()


def test_reading_records_does_not_consume_them(sandbox: BrokerSandbox, broker_name: str) -> None:
    assert sandbox.records() == ()
    started = time.time()
    ids = _send(sandbox, 40)
    records = sandbox.records()
    assert {record.event_id for record in records} == set(map(str, ids))
    assert all(record.headers["id"] == record.event_id for record in records)
    assert len({record.position for record in records}) == 40
    assert sandbox.records() == records
    if broker_name == "kafka":
        assert all(record.at is not None and started - 0.2 <= record.at <= time.time() + 0.2 for record in records)
    else:
        assert all(record.at is None for record in records)


def test_state_and_consumer_position_are_reported(sandbox: BrokerSandbox, broker_name: str) -> None:
    consumer = f"{sandbox.destination.name}.bell"
    sandbox.source(consumer)
    _send(sandbox, 4)
    before, unread = sandbox.state(), sandbox.consumer_position(consumer)
    assert before["records"] == 4
    _read_and_acknowledge(sandbox, consumer, 4)
    after = sandbox.consumer_position(consumer)
    if broker_name == "rabbitmq":
        assert unread["ready"] == 4
        assert (after["ready"], after["unacknowledged"], after["consumers"]) == (0, 0, 0)
        queue = before["queues"][unread["queue"]]
        assert queue["type"] == "quorum"
        assert len(queue["members"]) >= 1
        assert queue["leader"] in queue["members"]
    else:
        assert unread["lag"] == 4
        assert set(unread["committed"].values()) <= {None, 0}
        assert after["lag"] == 0
        assert after["committed"] == {
            number: end if end else after["committed"][number] for number, end in after["ends"].items()
        }
        assert sum(before["end_offsets"].values()) == 4
    if broker_name == "kafka":
        assert before["replication_factor"] == 3
        assert before["min_insync_replicas"] == 2
        assert {len(brokers) for brokers in before["in_sync_replicas"].values()} == {3}
        assert before["uncommitted_records"] == 0


def test_settings_include_the_server_version_if_it_is_visible(sandbox: BrokerSandbox, broker_name: str) -> None:
    settings = sandbox.settings()
    assert settings["broker"] == sandbox.name == broker_name
    if broker_name == "kafka":
        assert isinstance(settings["server_version"], NotVisible)
        assert settings["min.insync.replicas"] == "2"
        assert settings["brokers"] == 3
    elif broker_name == "rabbitmq":
        assert settings["server_version"][0].isdigit()
        assert settings["product"] == "RabbitMQ"
    else:
        assert settings["server_version"].startswith("SQLite 3")


def test_clock_offset_is_small_or_not_visible(sandbox: BrokerSandbox, broker_name: str) -> None:
    offset = sandbox.clock_offset()
    if broker_name == "rabbitmq":
        assert isinstance(offset, NotVisible)
    else:
        assert not isinstance(offset, NotVisible)
        assert abs(offset) < 0.2
        assert sandbox.records() == (), "reading the clock must not write to the cell's topic"


def test_proxy_url_is_available_only_for_rabbitmq(sandbox: BrokerSandbox, broker_name: str) -> None:
    proxy_url = sandbox.url_through_proxy(20_001)
    if broker_name != "rabbitmq":
        assert sandbox.address is None
        assert isinstance(proxy_url, NotVisible)
        return
    assert isinstance(sandbox.address, Address)
    assert isinstance(proxy_url, str)
    assert "@127.0.0.1:20001/" in proxy_url
    assert proxy_url.replace("127.0.0.1:20001", f"{sandbox.address.host}:{sandbox.address.port}") == sandbox.url


def test_active_sandbox_is_neither_a_conflict_nor_a_leftover(server: str | None, sandbox: BrokerSandbox) -> None:
    ids = _send(sandbox, 1)
    check_name_conflicts(None, server)
    assert remove_leftovers(None, server) == []
    with broker_sandbox(server, "W3-S1") as other:
        assert other.destination != sandbox.destination
        assert other.records() == ()
    assert [record.event_id for record in sandbox.records()] == [str(ids[0])]


def test_sandbox_is_deleted_after_an_error(server: str | None, broker_name: str) -> None:
    names: list[str] = []

    def fail() -> None:
        with broker_sandbox(server, "W3-S1") as created:
            names.append(created.destination.name)
            created.source(f"{created.destination.name}.bell")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    assert names[0].startswith(PREFIX)
    deadline = time.monotonic() + 20
    while server is not None and any(name.startswith(names[0]) for name in _list_names(server)):
        assert time.monotonic() < deadline  # a Kafka broker's metadata may still list the deleted topic


@pytest.mark.parametrize("broker_name", ["kafka"], indirect=True)
def test_uncommitted_records_are_counted_but_not_returned(server: str, sandbox: BrokerSandbox) -> None:
    transactional = {"transactional.id": sandbox.destination.name, "transaction.timeout.ms": FOREVER * 1000}
    producer = Producer({"bootstrap.servers": bootstrap_of(server), **transactional})
    producer.init_transactions(20)
    for count, end in ((1, producer.commit_transaction), (2, producer.abort_transaction), (4, None)):
        producer.begin_transaction()
        for _ in range(count):
            producer.produce(sandbox.destination.name, b"{}", headers={"id": str(uuid4())})
        assert producer.flush(20) == 0  # an abort would discard unsent records
        if end is not None:
            end(20)
    assert len(sandbox.records()) == 1
    state = sandbox.state()
    assert (state["records"], state["uncommitted_records"]) == (1, 6)
    producer.commit_transaction(20)
    state = sandbox.state()
    assert (state["records"], state["uncommitted_records"]) == (5, 2)


@pytest.mark.parametrize("broker_name", ["kafka"], indirect=True)
def test_another_applications_topic_is_a_conflict_and_is_not_deleted(server: str, tmp_path: Path) -> None:
    # The topic does not use the lab's prefix, because that would stop other tests' labs on this cluster.
    from pillarbox_lab.sandboxes.kafka_admin import find_conflicting_names
    from services.access import create_topic

    admin = AdminClient({"bootstrap.servers": bootstrap_of(server), "log_level": 0})
    name = create_topic(admin, 1, 3, {})
    try:
        deadline = time.monotonic() + 20
        while not (conflicts := find_conflicting_names(server, name)):  # a broker's metadata may not list it yet
            assert time.monotonic() < deadline
        assert conflicts == [name]
        assert remove_leftovers(None, server) == []
        assert name in _list_names(server)
    finally:
        admin.delete_topics([name])[name].result(20)


@pytest.mark.parametrize("broker_name", ["kafka", "rabbitmq"], indirect=True)
def test_another_machine_recognizes_the_sandbox_by_its_marker(
    server: str, sandbox: BrokerSandbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sandbox.source(f"{sandbox.destination.name}.bell")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
    check_name_conflicts(None, server)
    assert remove_leftovers(None, server) == [], "the run may still be active on the other machine"
    assert sandbox.records() == ()


@pytest.mark.parametrize("broker_name", ["rabbitmq"], indirect=True)
@pytest.mark.parametrize("kind", ["queue", "exchange"])
def test_conflicting_name_on_rabbitmq_is_reported_and_not_deleted(
    server: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sandboxes, "_RECHECK_TIMEOUT", 0.2)
    if "management=" not in server:
        pytest.skip("listing names requires the management API")
    name = unique("pillarbox_lab_orders")
    with closing(pika.BlockingConnection(pika.URLParameters(server.partition("?")[0]))) as connection:
        channel = connection.channel()
        if kind == "queue":
            channel.queue_declare(name, durable=True)
        else:
            channel.exchange_declare(name, "topic", durable=True)
        with pytest.raises(LabError, match=name):
            check_name_conflicts(None, server)
        assert remove_leftovers(None, server) == []
        assert name in _list_names(server)
        channel.queue_delete(name) if kind == "queue" else channel.exchange_delete(name)


@pytest.mark.parametrize("broker_name", ["rabbitmq"], indirect=True)
def test_unacknowledged_count_on_rabbitmq_is_only_reported_after_the_consumer_disconnects(
    server: str, sandbox: BrokerSandbox
) -> None:
    consumer = f"{sandbox.destination.name}.bell"
    queue = queue_name(sandbox.source(consumer))
    _send(sandbox, 2)
    with closing(pika.BlockingConnection(pika.URLParameters(server.partition("?")[0]))) as connection:
        deliveries = connection.channel().consume(queue, inactivity_timeout=10)
        assert all(next(deliveries)[0] is not None for _ in range(2))
        during = sandbox.consumer_position(consumer)
        assert (during["ready"], during["consumers"]) == (0, 1)
        assert isinstance(during["unacknowledged"], NotVisible)
    deadline = time.monotonic() + 10
    while (after := sandbox.consumer_position(consumer))["ready"] != 2:
        assert time.monotonic() < deadline
    assert (after["unacknowledged"], after["consumers"]) == (0, 0)


@pytest.mark.parametrize("broker_name", ["rabbitmq"], indirect=True)
def test_consumer_queues_on_rabbitmq_are_deleted_without_the_management_api(server: str) -> None:
    before = _list_names(server)
    url_without_management = f"{server.partition('?')[0]}?management=http://127.0.0.1:1"
    with broker_sandbox(url_without_management, "W4-C2") as created:
        consumer = f"{created.destination.name}.bell"
        with closing(make_source(created.url, consumer, [created.source(consumer)], {})) as source:
            source.open()
            assert len(_list_names(server) - before) >= 3  # exchange, audit, queue
    assert _list_names(server) == before


def test_unreachable_broker_leaves_no_journal() -> None:
    before = locally_reserved_names()
    with pytest.raises(BrokerUnavailableError), broker_sandbox("amqp://127.0.0.1:1/", "W3-S1"):
        pass
    assert locally_reserved_names() == before


@pytest.mark.parametrize("url", ["database+sqlite:////tmp/events.log", "nats://127.0.0.1"])
def test_unsupported_broker_url_is_rejected(url: str) -> None:
    with pytest.raises(InvalidUrlError), broker_sandbox(url, "W3-S1"):
        pass


def _list_names(server: str) -> set[str]:
    if server.startswith("kafka:"):
        return set(
            AdminClient({"bootstrap.servers": bootstrap_of(server), "log_level": 0}).list_topics(timeout=10).topics
        )
    from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
    from pillarbox_lab.sandboxes.rabbitmq_admin import ManagementClient

    api = ManagementClient(parse_rabbitmq_url(server, connect_timeout=5))
    return {*api.names("queues"), *api.names("exchanges")}


def test_marker_names_pillarbox() -> None:
    assert "Pillarbox" in OWNERSHIP_MARKER
