"""Kafka's lag is read in a child process. Neither a crash nor other applications' groups change what is reported."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import psutil
import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from pillarbox import Topic
from pillarbox.brokers.kafka import ADAPTER
from pillarbox.brokers.kafka.subscriptions import read_subscriptions
from pillarbox.brokers.subscriptions import SubscriptionReport
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError
from pillarbox.ops.status.wiring import open_monitor
from pillarbox.support.config import Config
from services.access import bootstrap_of, unique
from services.waiting import wait_until
from tests.support.brokers.kafka import commit_offsets, create_token
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER
from tests.support.paths import ROOT
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.kafka_broker import PASSWORD, KafkaBroker
from tests.support.servers.kafka_requests import Api, KafkaProxy, Request

pytestmark = pytest.mark.services

UNREACHABLE = "kafka://127.0.0.1:1"


def lags_of(report: SubscriptionReport) -> dict[str, int]:
    return {subscription.consumer: subscription.waiting for subscription in report.subscriptions}


def list_queries(parent: int | None = None) -> list[psutil.Process]:
    queries = []
    for child in psutil.Process(parent).children():
        with suppress(psutil.NoSuchProcess):
            if "answer_parent" in " ".join(child.cmdline()):
                queries.append(child)
    return queries


class ProxiedGroups:
    """An empty topic on the shared cluster, with one group of ours and one of another application."""

    def __init__(self, admin: AdminClient, topic: str) -> None:
        self.proxy = KafkaProxy(admin)
        self.topic = topic
        self.stock = unique("stock")
        self.other = unique("other")
        commit_offsets(admin, [self.stock, self.other], topic, 0)

    def intercept_offsets(self, group: str, respond: Callable[[Request], bytes]) -> None:
        def on_request(request: Request) -> bytes:
            is_chosen = request.api_key == Api.OFFSET_FETCH and group.encode() in request.frame
            return respond(request) if is_chosen else request.forward()

        self.proxy.on_request = on_request

    def query(self, timeout: float = 60) -> SubscriptionReport:
        return read_subscriptions(self.proxy.url, [Topic(self.topic)], [(self.stock, self.topic)], timeout=timeout)


@pytest.fixture
def groups(kafka_admin: AdminClient, make_topic: MakeTopic) -> Iterator[ProxiedGroups]:
    groups = ProxiedGroups(kafka_admin, make_topic(1))
    yield groups
    groups.proxy.close()


def test_a_group_that_no_pillarbox_consumer_has_used_belongs_to_another_client(groups: ProxiedGroups) -> None:
    subscriptions = groups.query().subscriptions
    assert {item.consumer: item.is_other_client for item in subscriptions} == {groups.stock: False, groups.other: True}


def test_moved_coordinator_of_another_group_does_not_hide_our_lag(groups: ProxiedGroups) -> None:
    groups.intercept_offsets(groups.other, lambda request: request.misroute())

    report = groups.query()

    assert (lags_of(report), report.searched) == ({groups.stock: 0}, [])
    assert "cannot be read" in report.problem


def test_crash_leaves_the_lag_unknown_and_no_core_file_and_the_next_query_works(
    groups: ProxiedGroups, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    children = []
    core_limits = []

    def crash(request: Request) -> bytes:
        (child,) = list_queries()
        children.append(child)
        core_limits.append(child.rlimit(psutil.RLIMIT_CORE))
        child.send_signal(signal.SIGABRT)
        raise ConnectionResetError

    monkeypatch.chdir(tmp_path)
    groups.intercept_offsets(groups.stock, crash)
    with pytest.raises(BrokerUnavailableError, match="signal 6"):
        groups.query()
    assert not children[0].is_running()  # A zombie counts as running.
    assert (core_limits, list(tmp_path.iterdir())) == ([(0, 0)], [])

    groups.intercept_offsets(groups.stock, lambda request: request.forward())
    assert lags_of(groups.query()) == {groups.stock: 0, groups.other: 0}


def test_crash_after_the_first_report_keeps_our_lag_and_is_reported(groups: ProxiedGroups) -> None:
    def crash(request: Request) -> bytes:
        list_queries()[0].kill()
        raise ConnectionResetError

    groups.intercept_offsets(groups.other, crash)

    report = groups.query()

    assert (lags_of(report), report.searched) == ({groups.stock: 0}, [])
    assert "signal 9" in report.problem


@pytest.mark.long
def test_child_that_hangs_is_killed_and_its_first_report_is_kept(groups: ProxiedGroups) -> None:
    def freeze(request: Request) -> bytes:
        list_queries()[0].suspend()
        return request.forward()

    groups.intercept_offsets(groups.other, freeze)

    report = groups.query(timeout=15)

    assert (lags_of(report), report.searched, list_queries()) == ({groups.stock: 0}, [], [])
    assert "did not end in time" in report.problem


@pytest.mark.long
def test_our_groups_are_read_if_each_request_takes_150_ms(kafka_admin: AdminClient, groups: ProxiedGroups) -> None:
    def delay(request: Request) -> bytes:
        time.sleep(0.15)
        return request.forward()

    names = [unique("stock") for _ in range(6)]
    commit_offsets(kafka_admin, names, groups.topic, 0)
    known = [(name, groups.topic) for name in names]
    groups.proxy.on_request = delay

    report = read_subscriptions(groups.proxy.url, [Topic(groups.topic)], known, timeout=ADAPTER.subscriptions_timeout)

    assert lags_of(report).keys() >= set(names)


def test_partition_whose_offset_cannot_be_read_is_not_reported_without_lag(
    kafka_admin: AdminClient, groups: ProxiedGroups
) -> None:
    offset = 123_456_789
    commit_offsets(kafka_admin, [groups.stock], groups.topic, offset)

    def fail_partition(request: Request) -> bytes:
        # The error code follows the offset, the leader's epoch (4 bytes) and the empty metadata (1 byte).
        before, _, after = request.forward().partition(offset.to_bytes(8))
        error_code = KafkaError.TOPIC_AUTHORIZATION_FAILED.to_bytes(2)
        return before + (-1).to_bytes(8, signed=True) + after[:5] + error_code + after[7:]

    groups.intercept_offsets(groups.stock, fail_partition)

    report = groups.query()

    assert (lags_of(report), report.searched) == ({groups.other: 0}, [])
    assert f"{groups.stock!r} cannot be read" in report.problem


def test_broker_that_does_not_list_its_groups_is_reported(groups: ProxiedGroups) -> None:
    def refuse_listing(request: Request) -> bytes:
        response = request.forward()
        if request.api_key != Api.LIST_GROUPS:
            return response

        # The error code follows the correlation ID, the tags and the throttle time.
        return response[:9] + KafkaError.CLUSTER_AUTHORIZATION_FAILED.to_bytes(2) + response[11:]

    groups.proxy.on_request = refuse_listing

    report = groups.query()

    assert report.searched == []
    assert "did not list its consumer groups" in report.problem


def test_lag_of_each_stopped_group_includes_all_partitions_and_the_oldest_record(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic
) -> None:
    topic = make_topic(2)
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url)})
    for partition, hours in [(0, 9), (0, 1), (0, 0), (1, 5)]:
        producer.produce(topic, b"{}", partition=partition, timestamp=int((time.time() - hours * 3_600) * 1_000))
    assert producer.flush(60) == 0
    stock, new, other = unique("stock"), unique("new"), unique("other")
    commit_offsets(kafka_admin, [stock, other], topic, 1)

    report = read_subscriptions(kafka_url, [Topic(topic)], [(stock, topic), (new, topic)], timeout=60)

    # Without an offset, our groups start at the beginning of a partition. Another client may start at its end.
    assert lags_of(report) == {stock: 3, new: 4, other: 2}
    hours_behind = {item.consumer: item.oldest_age // 3_600 for item in report.subscriptions}
    assert hours_behind == {stock: 5, new: 9, other: 1}


@pytest.mark.long
def test_status_that_cannot_wait_reports_the_broker_as_not_checked_until_it_answers(
    groups: ProxiedGroups, sqlite_url: str
) -> None:
    may_answer = threading.Event()
    groups.intercept_offsets(groups.stock, lambda request: may_answer.wait(FOREVER) and request.forward())
    Shop.create(sqlite_url, groups.proxy.url).add_events(1, to=groups.topic)

    with open_monitor(Config(database=sqlite_url, broker=groups.proxy.url), max_broker_wait=0) as monitor:
        problem = monitor.status().facts.broker_problem
        may_answer.set()
        wait_until(lambda: monitor.status().facts.consumers, 60, interval=0.2)

    wait_until(lambda: not list_queries())  # The last call may have started a query, which a later test would find.
    assert problem == "the broker has not answered yet"


# The process


def test_PB_005_child_that_does_not_answer_in_time_is_reported_and_killed() -> None:
    with pytest.raises(BrokerUnavailableError, match="did not end in time"):
        read_subscriptions(UNREACHABLE, [], [], timeout=0.01)
    assert list_queries() == []


def test_child_shows_no_secret_and_ends_when_its_parent_is_killed() -> None:
    program = (
        "import os; from pillarbox.brokers.kafka.subscriptions import read_subscriptions; "
        f"read_subscriptions(os.environ.pop('URL'), [], [], timeout={FOREVER})"
    )
    environment = {**os.environ, "URL": "kafka://alice:s3cret@127.0.0.1:1"}
    with subprocess.Popen([sys.executable, "-c", program], env=environment) as parent:
        try:
            (child,) = wait_until(lambda: list_queries(parent.pid))
            wait_until(lambda: child.num_threads() > 2, what="a Kafka client")
            assert "s3cret" not in str([child.cmdline(), child.environ()])
        finally:
            parent.kill()

    def has_ended() -> bool:
        with suppress(psutil.NoSuchProcess):
            return child.status() == psutil.STATUS_ZOMBIE
        return True

    wait_until(has_ended, 30)


def test_PB_005_missing_interpreter_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("exec_prefix", "base_exec_prefix"):
        monkeypatch.setattr(sys, name, str(tmp_path))
    monkeypatch.setattr(sys, "executable", "/bin/true")

    with pytest.raises(BrokerUnavailableError, match="cannot start: there is no Python interpreter"):
        read_subscriptions(UNREACHABLE, [], [], timeout=60)


def test_PB_005_error_of_the_child_is_reported_without_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "confluent_kafka.py").write_text("raise ImportError('broken s3cret t0ken')")
    monkeypatch.syspath_prepend(tmp_path)
    config = {"sasl.password": "s3cret", "oauth_cb": lambda _: ("t0ken", 0)}

    with pytest.raises(BrokerUnavailableError, match=r"exit code 1: ImportError: broken \*\*\* \*\*\*"):
        read_subscriptions(UNREACHABLE, [], [], timeout=60, config=config)


def test_PB_005_oauth_callback_that_hangs_does_not_block_the_query() -> None:
    released = threading.Event()
    with pytest.raises(BrokerUnavailableError, match="no OAuth token"):
        read_subscriptions(UNREACHABLE, [], [], timeout=0.2, config={"oauth_cb": lambda _: released.wait(FOREVER)})
    released.set()


# Logins and permissions


class Cluster:
    """A topic with ten records, of which our own group has read nine."""

    def __init__(self, broker: KafkaBroker) -> None:
        self.broker = broker
        self.admin = broker.admin()
        self.url = f"kafka://{broker.direct}"
        self.topic = broker.topic(unique("orders"))
        broker.wait_for_coordinator(self.topic)
        self.groups: list[str] = []
        (self.stock,) = self.add_groups(1, offset=9)

        producer = Producer({"bootstrap.servers": broker.direct})
        for _ in range(10):
            producer.produce(self.topic, b"{}")
        assert producer.flush(60) == 0

    def add_groups(self, count: int, offset: int) -> list[str]:
        groups = [unique("group") for _ in range(count)]
        commit_offsets(self.admin, groups, self.topic, offset)
        self.groups += groups
        return groups

    def query(self, **config: object) -> SubscriptionReport:
        return read_subscriptions(self.url, [Topic(self.topic)], [(self.stock, self.topic)], timeout=60, config=config)


@pytest.fixture
def cluster(running_kafka: KafkaBroker) -> Iterator[Cluster]:
    cluster = Cluster(running_kafka)
    yield cluster
    running_kafka.allow_nothing()
    for future in cluster.admin.delete_consumer_groups(cluster.groups).values():
        future.result(60)


def test_thirty_groups_are_read_with_one_oauth_token(cluster: Cluster) -> None:
    tokens = []

    def get_token(_: str) -> tuple[str, float]:
        tokens.append(create_token())
        return tokens[-1]

    names = cluster.add_groups(30, offset=7)
    url = f"kafka://{cluster.broker.sasl_address}?security.protocol=SASL_PLAINTEXT&sasl.mechanism=OAUTHBEARER"
    known = [(name, cluster.topic) for name in names]

    report = read_subscriptions(url, [], known, timeout=60, config={"oauth_cb": get_token})

    assert (lags_of(report), len(tokens)) == (dict.fromkeys(names, 3), 1)


@pytest.mark.long
def test_child_logs_in_with_tls_scram_and_a_password_file(cluster: Cluster, tmp_path: Path) -> None:
    broker = cluster.broker
    broker.grant_alice("TOPIC", cluster.topic, "READ")
    broker.grant_alice("GROUP", cluster.stock, "DESCRIBE")
    password = tmp_path / "password"
    cluster.url = f"kafka://alice@{broker.sasl_tls_address}?sasl.mechanism=SCRAM-SHA-256&password_file={password}"
    config = {"ssl.ca.location": broker.authority.ca, "stats_cb": lambda _: None}

    password.write_text("wrong")
    with pytest.raises(AccessDeniedError, match="refused the user name or password"):
        cluster.query(**config)

    password.write_text(PASSWORD)
    wait_until(lambda: lags_of(cluster.query(**config)) == {cluster.stock: 1})


@pytest.mark.long
def test_query_does_not_block_other_greenlets(cluster: Cluster) -> None:
    """The proxy needs greenlets too, so a query that blocked them would get no response."""
    pytest.importorskip("gevent")
    program = f"""
from gevent import monkey; monkey.patch_all()
from confluent_kafka.admin import AdminClient
from pillarbox.brokers.kafka.subscriptions import read_subscriptions
from tests.support.servers.kafka_requests import KafkaProxy

admin = AdminClient({{"bootstrap.servers": {cluster.broker.direct!r}}})
report = read_subscriptions(KafkaProxy(admin).url, [], [({cluster.stock!r}, {cluster.topic!r})], timeout=30)
print([subscription.waiting for subscription in report.subscriptions])
"""
    assert subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True, timeout=90) == "[1]\n"


@pytest.mark.long
def test_offsets_in_an_open_transaction_do_not_hide_the_lag(cluster: Cluster) -> None:
    config = {"bootstrap.servers": cluster.broker.direct}
    producer = Producer({**config, "transactional.id": cluster.stock})
    producer.init_transactions(60)
    producer.begin_transaction()
    with closing(Consumer({**config, "group.id": cluster.stock})) as member:
        offsets = [TopicPartition(cluster.topic, 0, 10)]
        producer.send_offsets_to_transaction(offsets, member.consumer_group_metadata(), 60)

    assert lags_of(cluster.query()) == {cluster.stock: 1}
    producer.abort_transaction(60)


@pytest.mark.long
def test_denied_groups_are_not_checked_and_do_not_hide_another_group(cluster: Cluster) -> None:
    cluster.add_groups(40, offset=0)
    (warehouse,) = cluster.add_groups(1, offset=7)

    broker = cluster.broker
    cluster.url = f"kafka://alice:{PASSWORD}@{broker.sasl_address}?security.protocol=SASL_PLAINTEXT"
    broker.grant_alice("TOPIC", cluster.topic, "READ")
    broker.grant_alice("GROUP", cluster.stock, "DESCRIBE")
    broker.grant_alice("GROUP", warehouse, "DESCRIBE")
    broker.grant_alice("BROKER", "kafka-cluster", "DESCRIBE")
    wait_until(lambda: lags_of(cluster.query()) == {cluster.stock: 1, warehouse: 3}, 60)

    report = cluster.query()
    assert report.searched == []
    assert "authorization failed" in report.problem
