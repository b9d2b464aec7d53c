"""A Kafka consumer handles every event, whichever request of its start or of a rebalance fails."""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from pillarbox import install
from pillarbox.brokers.kafka.joining import read_committed_offsets
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka, commit_offsets
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.kafka_requests import Api, KafkaProxy, Request

WAIT = 90
KEYS = 9  # They cover the topic's three partitions.
PROTOCOLS: dict[str, dict[str, Any]] = {
    "cooperative": {},
    "eager": {"partition.assignment.strategy": "range"},
    "consumer": {"group.protocol": "consumer"},
}

Fault = Callable[[Request], bytes]


class Scenario:
    """A topic, an inbox and a group, whose members can connect through a proxy."""

    def __init__(self, harness: ConsumerHarness, proxy: KafkaProxy) -> None:
        self.harness = harness
        self.proxy = proxy
        self.group = unique("stock")
        self.sent = 0
        self.requests = Counter[int]()  # by API key
        self._lock = threading.Lock()

    def inject(self, fault: Fault, is_chosen: Callable[[int, int], bool]) -> None:
        """Apply the fault to the requests that ``is_chosen`` selects by their API key and their number."""

        def on_request(request: Request) -> bytes:
            with self._lock:
                self.requests[request.api_key] += 1
                number = self.requests[request.api_key]
            return fault(request) if is_chosen(request.api_key, number) else request.forward()

        self.proxy.on_request = on_request

    def create_consumer(self, **changes: Any) -> Any:
        """Return a member behind the proxy. It does not look for other members, so all requests are its source's."""
        return self.harness.recording_consumer(broker=self.proxy.url, allow_unknown_members=True, **changes)

    def send(self) -> None:
        numbers = range(self.sent, self.sent + KEYS)
        self.harness.send(*[self.harness.message(number, key=f"k{number % KEYS}") for number in numbers])
        self.sent += KEYS

    def has_handled_all(self, first: int = 0) -> bool:
        handled = [int(note) for note in self.harness.notes()]
        by_key = sorted(handled, key=lambda number: number % KEYS)  # The sort is stable, so it keeps each key's order.
        return by_key == sorted(range(first, self.sent), key=lambda number: number % KEYS)


OpenScenario = Callable[[], Any]


@pytest.fixture
def open_scenario(kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, tmp_path: Path) -> OpenScenario:
    @contextmanager
    def open_scenario() -> Iterator[Scenario]:
        engine = consumer_engine(f"sqlite:///{tmp_path / unique('inbox')}.db")
        install(engine, ["inbox"])
        with closing(KafkaProxy(kafka_admin)) as proxy:
            yield Scenario(ConsumerHarness(Kafka(kafka_url, kafka_admin, make_topic), engine), proxy)
        engine.dispose()

    return open_scenario


def refuse(request: Request) -> bytes:
    if request.api_key != Api.FIND_COORDINATOR:
        return request.misroute()

    response = request.forward()  # Any broker answers this request. The error code follows the throttle time.
    return response[:8] + KafkaError.COORDINATOR_NOT_AVAILABLE.to_bytes(2) + response[10:]


def cut_connection(request: Request) -> bytes:
    raise ConnectionResetError


def lose_response(request: Request) -> bytes:
    request.forward()
    raise ConnectionResetError


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_partitions_are_read_if_the_coordinator_moves_just_after_the_assignment(
    open_scenario: OpenScenario, protocol: str
) -> None:
    with open_scenario() as scenario:
        # The source reads the offsets twice before it joins, and once when it is assigned partitions.
        scenario.inject(refuse, lambda api_key, number: api_key == Api.OFFSET_FETCH and number > 3)
        scenario.send()
        options = {"config": PROTOCOLS[protocol]}
        consumer = scenario.create_consumer(broker_options=options)

        with consumer.start() as running:
            running.wait_until(scenario.has_handled_all, 30)


def test_error_for_one_partition_is_not_mistaken_for_a_missing_offset(
    kafka_admin: AdminClient, make_topic: MakeTopic
) -> None:
    """Without an offset, a consumer would read the partition again from its beginning."""
    topic = make_topic(1)
    group = unique("stock")
    offset = 123_456_789
    commit_offsets(kafka_admin, [group], topic, offset)
    has_failed = threading.Event()

    def fail_partition_once(request: Request) -> bytes:
        response = request.forward()
        before, found, after = response.partition(offset.to_bytes(8))
        if request.api_key != Api.OFFSET_FETCH or not found or has_failed.is_set():
            return response

        # The error code follows the offset, the leader's epoch (4 bytes) and the empty metadata (1 byte).
        has_failed.set()
        error_code = KafkaError.UNKNOWN_TOPIC_OR_PART.to_bytes(2)
        return before + (-1).to_bytes(8, signed=True) + after[:5] + error_code + after[7:]

    with closing(KafkaProxy(kafka_admin)) as proxy:
        proxy.on_request = fail_partition_once
        with closing(Consumer({"bootstrap.servers": proxy.url.removeprefix("kafka://"), "group.id": group})) as client:
            (committed,) = read_committed_offsets(client, [TopicPartition(topic, 0)], WAIT)

    assert (has_failed.is_set(), committed.offset) == (True, offset)


def test_consumer_joins_again_if_it_cannot_read_the_offsets_of_its_assignment(
    open_scenario: OpenScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next test gets this error from Kafka, but it has to wait for the source's timeout."""
    errors = [KafkaException(KafkaError(KafkaError.NOT_COORDINATOR))]

    def fail_once(client: Consumer, partitions: list[TopicPartition], timeout: float) -> list[TopicPartition]:
        if errors:
            raise errors.pop()
        return read_committed_offsets(client, partitions, timeout)

    monkeypatch.setattr("pillarbox.brokers.kafka.source.read_committed_offsets", fail_once)
    with open_scenario() as scenario:
        scenario.send()
        with scenario.harness.recording_consumer().start(timeout=0) as running:
            running.wait_until(scenario.has_handled_all, 30)

    assert not errors


@pytest.mark.long
def test_consumer_is_not_ready_while_the_offsets_of_its_assignment_are_refused(open_scenario: OpenScenario) -> None:
    with open_scenario() as scenario:
        scenario.inject(refuse, lambda api_key, number: api_key == Api.OFFSET_FETCH and number > 2)
        scenario.send()
        consumer = scenario.create_consumer(broker_options={"timeout": 3})

        with consumer.start() as running:
            running.wait_until(lambda: not consumer.health().ready, WAIT)
            scenario.inject(refuse, lambda api_key, number: False)
            running.wait_until(lambda: scenario.has_handled_all() and consumer.health().ready, WAIT)


def start_and_rebalance(scenario: Scenario, protocol: str, start_at: str) -> None:
    """Start a member behind the proxy, and let a second member join and leave. Check the events after each step."""
    arguments = {"start_at": start_at, "broker_options": {"config": PROTOCOLS[protocol]}}
    member = scenario.harness.recording_consumer(scenario.group, broker=scenario.proxy.url, **arguments)
    second = scenario.harness.recording_consumer(scenario.group, **arguments)
    scenario.send()
    first = scenario.sent if start_at == "latest" else 0

    def send_and_wait() -> None:
        scenario.send()
        wait_until(lambda: scenario.has_handled_all(first), WAIT, interval=0.5)

    with member.start(timeout=0):
        wait_until(lambda: member.health().ready, WAIT, interval=0.2)
        send_and_wait()
        with second.start():
            wait_until(lambda: send_and_wait() or second.stats.applied, WAIT, interval=1)
        send_and_wait()


REPEATED = {Api.FETCH, Api.HEARTBEAT, Api.OFFSET_COMMIT, Api.CONSUMER_GROUP_HEARTBEAT}
"""A member sends these requests for as long as it runs, so only the first six of each fail."""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("fault", [refuse, cut_connection, lose_response])
@pytest.mark.parametrize(
    ("protocol", "start_at"), [("cooperative", "earliest"), ("eager", "earliest"), ("consumer", "latest")]
)
def test_every_event_is_handled_whichever_request_fails(
    open_scenario: OpenScenario, protocol: str, start_at: str, fault: Fault
) -> None:
    def run(failing: tuple[int, int] | None) -> Counter[int]:
        with open_scenario() as scenario:
            scenario.inject(fault, lambda *request: request == failing)
            start_and_rebalance(scenario, protocol, start_at)
            return Counter(scenario.requests)

    requests = []
    for api_key, count in run(None).items():
        is_answered_by_any_broker = api_key in (Api.METADATA, Api.API_VERSIONS)
        if fault is not refuse or not is_answered_by_any_broker:
            last = min(count, 6) if api_key in REPEATED else count
            requests += [(api_key, number) for number in range(1, last + 1)]

    with ThreadPoolExecutor(6) as threads:
        runs = {request: threads.submit(run, request) for request in requests}

    assert {request: future.exception() for request, future in runs.items() if future.exception()} == {}
