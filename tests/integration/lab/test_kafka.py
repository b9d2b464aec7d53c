"""The lab's Kafka experiments, and its fault proxies in front of a cluster."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from pathlib import Path

import pytest
from confluent_kafka import Producer
from msgspec.structs import replace

from pillarbox.errors import ConfigError
from pillarbox_lab.errors import LabError
from pillarbox_lab.kafka.cluster import Cluster, private_cluster
from pillarbox_lab.kafka.experiment import Experiment
from pillarbox_lab.kafka.idempotence import RETRIED_IDEMPOTENT, RETRIED_PLAIN, SENT_AGAIN, run_idempotence_experiment
from pillarbox_lab.kafka.proxies import (
    KafkaProxies,
    ProxyRoute,
    open_kafka_proxies,
    parse_proxy_routes,
    proxy_unavailable_reason,
)
from pillarbox_lab.kafka.replicas import EARLY_KILL_EXPERIMENTS, LATE_KILL_EXPERIMENTS, run_leader_failure
from pillarbox_lab.kafka.runner import run_experiments
from pillarbox_lab.ports import Address, free_port
from services.access import read_settings
from services.kafka import kafka_jars
from services.layout import Layout, locked
from tests.support.paths import ROOT
from tests.support.servers.kafka_broker import KafkaBroker

EVENTS = 5


@pytest.fixture
def via(proxied_kafka: KafkaBroker) -> Iterator[KafkaProxies]:
    """The single broker's proxy, wrapped in the interface that the experiments use."""
    route = ProxyRoute(Address("127.0.0.1", proxied_kafka.proxy.port), Address("127.0.0.1", proxied_kafka.ports.plain))
    yield KafkaProxies([route], [proxied_kafka.proxy])
    proxied_kafka.proxy.heal()


# Idempotence --------------------------------------------------------------------------------------------------------


@pytest.mark.services
def test_retry_without_idempotence_duplicates_every_record_whose_response_was_dropped(
    proxied_kafka: KafkaBroker, via: KafkaProxies
) -> None:
    result = run_idempotence_experiment(RETRIED_PLAIN, proxied_kafka.direct, via, EVENTS)
    assert (result.acknowledged, result.duplicated, result.records, result.lost) == (EVENTS, EVENTS, 2 * EVENTS, 0)
    assert result.as_expected
    # The client reports the offset of the second copy, because it never got a response for the first.
    assert all(event.positions[1].endswith(f"@{event.offset}") for event in result.events)


@pytest.mark.services
def test_retry_with_idempotence_creates_no_duplicates(proxied_kafka: KafkaBroker, via: KafkaProxies) -> None:
    result = run_idempotence_experiment(RETRIED_IDEMPOTENT, proxied_kafka.direct, via, EVENTS)
    assert (result.acknowledged, result.duplicated, result.records, result.lost) == (EVENTS, 0, EVENTS, 0)
    assert result.as_expected


@pytest.mark.services
def test_resend_from_a_new_session_creates_duplicates_despite_idempotence(
    proxied_kafka: KafkaBroker, via: KafkaProxies
) -> None:
    result = run_idempotence_experiment(SENT_AGAIN, proxied_kafka.direct, via, EVENTS)
    assert (result.acknowledged, result.duplicated, result.records, result.lost) == (EVENTS, EVENTS, 2 * EVENTS, 0)
    assert result.as_expected
    assert "signal 9" in result.notes[0]


# Replicas -----------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with private_cluster(kafka_jars(Layout.of_checkout())) as cluster:
        yield cluster


@pytest.mark.services
@pytest.mark.timeout(180)
def test_early_leader_failure_loses_acknowledged_records_unless_acks_is_all(cluster: Cluster) -> None:
    acks_0, acks_1, acks_all = run_leader_failure(cluster, EARLY_KILL_EXPERIMENTS, EVENTS)
    for result in (acks_0, acks_1):
        assert (result.acknowledged, result.lost, result.records) == (EVENTS, EVENTS, 0)
    assert all(event.offset is None for event in acks_0.events)
    assert all(event.offset is not None for event in acks_1.events)
    assert (acks_all.acknowledged, acks_all.lost, acks_all.duplicated) == (EVENTS, 0, 0)
    for result in (acks_0, acks_1, acks_all):
        assert result.as_expected, result
        assert [state.in_sync for state in result.replica_states] == [(1, 2, 3), (1, 2, 3), (2, 3), (1, 2, 3)]
    assert "0 acknowledged" in acks_all.notes[0]  # before the leader was killed


@pytest.mark.services
@pytest.mark.timeout(180)
def test_only_in_sync_replica_acknowledges_unless_min_insync_replicas_is_two(cluster: Cluster) -> None:
    min_isr_1, unclean, min_isr_2 = run_leader_failure(cluster, LATE_KILL_EXPERIMENTS, EVENTS)
    assert (min_isr_1.acknowledged, min_isr_1.lost) == (EVENTS, 0)
    assert (unclean.acknowledged, unclean.lost) == (EVENTS, EVENTS)
    assert (min_isr_2.acknowledged, min_isr_2.lost, min_isr_2.records) == (0, 0, 0)
    for result in (min_isr_1, unclean, min_isr_2):
        assert result.as_expected, result
        assert [state.in_sync for state in result.replica_states][:2] == [(1, 2, 3), (1,)]
    assert min_isr_1.replica_states[2].leader == -1  # no leader is elected while the only complete replica is down
    assert unclean.replica_states[2].leader in (2, 3)


# Proxies in front of all brokers ------------------------------------------------------------------------------------


@contextmanager
def shared_cluster_mapping() -> Iterator[str]:
    """Yield the shared cluster's proxy mapping under a lock, because its advertised ports are fixed."""
    mapping = read_settings().get("PILLARBOX_TEST_KAFKA_VIA")
    if mapping is None or (reason := proxy_unavailable_reason(mapping)) is not None:
        pytest.skip(f"no listener for the lab's proxies: {'not set' if mapping is None else reason}")
    with locked(ROOT / ".services" / "kafka-address-map.lock"):
        yield mapping


@pytest.mark.services
def test_proxies_drop_the_responses_of_all_brokers_of_the_shared_cluster(kafka_url: str, make_topic: object) -> None:
    topic = make_topic(3)  # type: ignore[operator]
    with shared_cluster_mapping() as mapping, open_kafka_proxies(mapping) as via:
        assert_responses_can_be_dropped(via, topic, 3)


def assert_responses_can_be_dropped(via: KafkaProxies, topic: str, partitions: int) -> None:
    """Check that a record for each partition is not acknowledged until the proxies stop dropping responses."""
    reports: list[str | None] = []
    producer = Producer({"bootstrap.servers": via.bootstrap, "enable.idempotence": True, "reconnect.backoff.ms": 20})

    def send() -> None:
        for partition in range(partitions):
            producer.produce(
                topic, b"x", partition=partition, on_delivery=lambda error, _: reports.append(error and error.name())
            )

    send()
    assert producer.flush(10) == 0
    before = via.lost
    via.drop_responses()
    send()
    deadline = time.monotonic() + 10
    while via.lost == before:
        producer.poll(0.01)
        assert time.monotonic() < deadline
    assert len(reports) == partitions
    via.heal()
    assert producer.flush(10) == 0
    assert reports == [None] * (2 * partitions)


@pytest.mark.services
@pytest.mark.timeout(120)
def test_clients_do_not_bypass_the_proxies_of_a_cluster(cluster: Cluster) -> None:
    from pillarbox_lab.kafka.topics import temporary_topic

    with temporary_topic(cluster.bootstrap, "via") as topic, open_kafka_proxies(cluster.via) as via:
        assert_responses_can_be_dropped(via, topic, 1)
        with pytest.raises(LabError, match="another lab"), open_kafka_proxies(cluster.via):
            pass


@pytest.mark.services
def test_broker_that_advertises_another_address_is_rejected(proxied_kafka: KafkaBroker) -> None:
    """Clients would bypass the proxy, so faults would have no effect."""
    port = free_port()
    mapping = f"127.0.0.1:{port}=127.0.0.1:{proxied_kafka.ports.direct}"
    with pytest.raises(LabError, match="not a proxy's address"), open_kafka_proxies(mapping):
        pass


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no broker"),
        ("127.0.0.1:9292", "ADVERTISED=REAL"),
        ("127.0.0.1:9292=broker", "host:port"),
        ("127.0.0.1:0=broker:1", "host:port"),
        ("broker1:9292=broker1:9192", "listens on 127.0.0.1"),
        ("127.0.0.1:9292=a:1,localhost:9292=b:1", "twice"),
    ],
)
def test_invalid_mapping_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse_proxy_routes(text)


# Skipped experiments and results ------------------------------------------------------------------------------------


def test_without_servers_all_experiments_are_skipped_with_instructions() -> None:
    reported: list[Experiment] = []
    experiments = run_experiments(on_result=reported.append)
    assert [experiment.id for experiment in experiments] == [f"K{number}" for number in range(1, 10)]
    assert list(experiments) == reported
    assert not any(experiment.ran for experiment in experiments)
    assert all(
        experiment.as_expected is None and experiment.summary.startswith("Expected, not run: ")
        for experiment in experiments
    )
    assert "--kafka-address-map" in experiments[0].summary
    assert "--kafka-home" in experiments[8].summary


def test_experiments_are_skipped_if_the_listener_is_unreachable() -> None:
    experiments = run_experiments("kafka://127.0.0.1:1", via="127.0.0.1:9=127.0.0.1:1")
    assert all("restarted with that listener" in experiment.summary for experiment in experiments[:3])


def test_folder_without_kafka_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(LabError, match="has no Kafka"), private_cluster(tmp_path):
        pass


def test_results_are_saved_loaded_and_rendered(tmp_path: Path) -> None:
    from rich.console import Console

    from pillarbox_lab.kafka.experiment import (
        ReplicaState,
        SentEvent,
        as_json,
        load_experiments,
        render_table,
        save_experiments,
    )

    result = replace(
        RETRIED_IDEMPOTENT,
        events=(SentEvent("a", True, 0, ("t[0]@0", "t[0]@1")),),
        replica_states=(ReplicaState("before", 1, (1, 2, 3)),),
        notes=("a note",),
    )
    experiments = (result, *run_experiments())
    save_experiments(tmp_path / "new", experiments)
    assert load_experiments(tmp_path / "new") == experiments
    assert load_experiments(tmp_path) == ()
    assert (as_json(result)["duplicated"], as_json(result)["as_expected"]) == (1, False)
    console = Console(width=200, record=True, file=StringIO())
    console.print(render_table(experiments))
    text = console.export_text()
    assert "before [1, 2, 3]" in text
    assert "NO" in text
    assert "--kafka-home" in text


def test_unexpected_results_are_detected() -> None:
    from pillarbox_lab.kafka.experiment import SentEvent

    once, twice = SentEvent("a", True, 0, ("t[0]@0",)), SentEvent("b", True, 2, ("t[0]@1", "t[0]@2"))
    assert replace(RETRIED_IDEMPOTENT, events=(once,)).as_expected
    assert not replace(RETRIED_IDEMPOTENT, events=(once, twice)).as_expected
    assert not replace(RETRIED_PLAIN, events=(once, twice)).as_expected
    result = replace(RETRIED_PLAIN, events=(SentEvent("c", True, 3, ()), twice))
    assert (result.acknowledged, result.records, result.duplicated, result.lost) == (2, 2, 1, 1)
    assert result.summary == "2 sent, 2 acknowledged, 2 records: 1 duplicated, 1 acknowledged but lost."
