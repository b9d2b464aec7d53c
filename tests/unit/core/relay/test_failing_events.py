"""Failing events delay only their keys. An outage uses no attempts, and causes one try per key and a few probes.

The relay runs in simulated time, which passes only while it has nothing to do.
"""

import itertools
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from random import Random
from unittest import mock
from unittest.mock import patch

import pytest

from pillarbox.brokers.ordering import publish_one_by_one
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown
from pillarbox.core.relay import RelaySettings, outages, retries
from pillarbox.core.relay.run_state import RunState
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.events.message import Message
from pillarbox.support.config.retry import RetryPolicy
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.fake_clock import FakeClock
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.relay.failures import message

ERROR = Unavailable("error", scope="destination")
AMBIGUOUS = [ERROR, Unknown("timeout", scope="destination")]
EVENT_FAILURES = [
    *AMBIGUOUS,
    Rejected("invalid", scope="event", certain=True),
    Rejected("retryable"),
    Rejected("nack", scope="route"),
    Unknown("unconfirmed", scope="event"),
]
KNOWN_OUTAGES = [
    replace(ERROR, reason="no-leader", certain=True),
    Rejected("missing", scope="destination", certain=True),
]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))]
LEASE = 3_600
RESET = Unknown("connection reset")


class AtomicPublisher(MemoryPublisher):
    """Confirms nothing if one message of the batch fails."""

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return [next(filter(None, map(self.answer, messages)), Confirmed())] * len(messages)


class RaisingPublisher(MemoryPublisher):
    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return publish_one_by_one(messages, unordered, self.send, LEASE)

    def send(self, published: Message) -> Outcome:
        if failure := self.answer(published):
            raise RuntimeError from ConnectionRefusedError() if failure.certain else ConnectionResetError()
        return Confirmed()


class Simulation:
    """The destination "orders" answers with ``outage`` if that is set. Events also fail as `add` specifies."""

    def __init__(
        self, seed: int, publisher: type[MemoryPublisher] = MemoryPublisher, steps_per_second: int = 1
    ) -> None:
        self.publisher, self._steps_per_second = publisher(self._answer), steps_per_second
        self.random, self.clock = Random(seed), FakeClock()
        self.outbox = MemoryOutbox(self.clock)
        self.outage: Outcome | None = None
        self.tries: Counter[str] = Counter()  # by destination
        self.accepted: list[Message] = []
        self._failures: dict[str, Outcome | None] = {}
        self._numbers = itertools.count()

    def add(self, count: int, failure: Outcome | None = None, **fields: str) -> set[Message]:
        """Add events. By default, each has its own key or no key."""
        added = [
            message(number)._replace(key=self.random.choice([str(number), None]))._replace(**fields)
            for number in itertools.islice(self._numbers, count)
        ]
        self._failures |= {item.event_id: failure for item in added}
        self.outbox.add(added)
        return set(added)

    def run(self, script: Iterator[int], max_attempts: int = 10) -> None:
        """Run a new relay until the script ends. The script yields a number of seconds to let them pass."""
        settings = RelaySettings(
            lease=LEASE,
            batch=self.random.choice([7, 100, 2_000]),
            keep_order=self.random.choice([True, False]),
            retry=RetryPolicy(base=1, cap=60, max_attempts=max_attempts),
        )
        store = MemoryStore(self.outbox, lease=LEASE)
        run_state = RunState(settings, self.clock)
        with mock.patch("pillarbox.core.relay.runner.RunState", return_value=run_state):
            relay = self.relay = RelayRunner(store, self.publisher, settings, clock=self.clock)

        steps = (1 / self._steps_per_second for seconds in script for _ in range(seconds * self._steps_per_second))
        run_state.sleep = lambda _: self.clock.advance(step) if (step := next(steps, 0)) else relay.stop()
        relay.run(outage_timeout=LEASE)  # With this argument, the relay raises the script's errors.

    def _answer(self, published: Message) -> Outcome | None:
        self.tries[published.destination] += 1
        failure = (self.outage if published.destination == "orders" else None) or self._failures[published.event_id]
        if failure is None:
            self.accepted.append(published)
        return failure


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("failure", EVENT_FAILURES, ids=lambda failure: failure.reason)
def test_other_keys_never_wait_for_failing_events(failure: Outcome, seed: int) -> None:
    simulation = Simulation(seed)
    random = simulation.random

    def script() -> Iterator[int]:
        for count in random.sample([0, 3, 300 if seed else 60], 3):
            simulation.add(count, failure)
            yield random.choice([0, 1, 5])
            healthy = simulation.add(random.randint(1, 3))
            simulation.add(random.choice([0, 30]), random.choice(EVENT_FAILURES))
            yield 1
            assert healthy <= set(simulation.accepted)

    simulation.run(script())
    simulation.run(script())  # The second relay has only the stored holds.


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("outage", [*AMBIGUOUS, *KNOWN_OUTAGES], ids=lambda outage: outage.reason)
def test_outage_uses_no_attempts_and_causes_few_retries(outage: Outcome, seed: int) -> None:
    simulation = Simulation(seed)
    keys = [200, 1, 30, 1_000][seed]

    def script() -> Iterator[int]:
        simulation.outage = outage
        waiting = simulation.add(keys) | simulation.add(20, key="busy")
        for _ in range(20):  # Another destination fails and recovers all the time.
            simulation.add(1, Rejected("nack", scope="route", certain=True), destination="other")
            yield 1
            simulation.add(1, destination="other")
            yield 2
        assert simulation.tries["orders"] <= keys + 9 * 60
        simulation.outage = None
        waiting |= simulation.add(5, key="busy")
        yield 25
        assert waiting <= set(simulation.accepted)

    simulation.run(script(), max_attempts=1)
    busy = [int(item.event_id[2:]) for item in simulation.accepted if item.key == "busy"]
    assert busy == sorted(busy)


@pytest.mark.parametrize("seed", SEEDS)
def test_full_queue_causes_few_retries_and_does_not_delay_the_recovery(seed: int) -> None:
    """Some of the events have no key. The second relay has only the stored holds."""
    simulation = Simulation(seed)
    simulation.outage = Rejected("nack", scope="route")
    waiting = simulation.add(300)

    def script(*, recovers: bool) -> Iterator[int]:
        yield 20
        tries = simulation.tries["orders"]
        yield 60
        assert simulation.tries["orders"] - tries <= 4 * 60
        if recovers:
            simulation.outage = None
            yield 20
            assert waiting == set(simulation.accepted)

    simulation.run(script(recovers=False), max_attempts=1)
    simulation.run(script(recovers=True), max_attempts=1)


def test_events_that_fail_in_a_short_outage_are_not_retried_behind_those_that_always_fail() -> None:
    simulation = Simulation(0)

    def script() -> Iterator[int]:
        simulation.add(500, ERROR)
        yield 1
        simulation.add(1)
        yield 10
        simulation.outage = ERROR
        healthy = simulation.add(1)
        yield 2
        simulation.outage = None
        yield 16
        assert healthy <= set(simulation.accepted)

    simulation.run(script())


def test_all_failing_events_become_dead_letters_while_others_are_accepted() -> None:
    simulation = Simulation(0)

    def script() -> Iterator[int]:
        simulation.add(100, ERROR)
        for _ in range(10):
            yield 3
            simulation.add(1)

    simulation.run(script(), max_attempts=3)
    assert Counter(simulation.outbox.states().values())["DEAD"] == 100


def test_outage_holds_a_limited_number_of_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "MAX_HELD_KEYS", 20)
    simulation = Simulation(0)
    simulation.outage = ERROR
    waiting = simulation.add(300)
    simulation.run(iter([]))
    assert len(simulation.outbox.tables.holds) <= 20 + 2 * simulation.outbox.partitions
    simulation.outage = None
    simulation.run(iter([20]))
    assert waiting == set(simulation.accepted)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("publisher", [AtomicPublisher, RaisingPublisher])
def test_only_the_events_that_break_the_connection_become_dead_letters(
    publisher: type[MemoryPublisher], seed: int
) -> None:
    simulation = Simulation(seed, publisher, steps_per_second=16)
    failing = [60, 1, 10, 300][seed]

    def script() -> Iterator[int]:
        simulation.add(failing, RESET)
        for _ in range(3):
            simulation.add(simulation.random.randint(0, 20), key="busy")
            simulation.add(1, RESET)
        for _ in range(10 + failing // 10):
            simulation.add(2)
            yield 2

    simulation.run(script(), max_attempts=1)
    states = Counter(simulation.outbox.states().values())
    assert (states.keys(), states["DEAD"]) == ({"SENT", "DEAD"}, failing + 3)
    assert simulation.relay.stats.sent == len(set(simulation.accepted))
    busy = [int(item.event_id[2:]) for item in dict.fromkeys(simulation.accepted) if item.key == "busy"]
    assert busy == sorted(busy)


def test_event_that_breaks_the_connection_is_found_while_other_partitions_have_a_backlog() -> None:
    simulation = Simulation(0, AtomicPublisher, steps_per_second=16)
    simulation.add(3, key="blocked")
    simulation.add(1, RESET, key="blocked")
    simulation.add(20, key="blocked")

    def script() -> Iterator[int]:
        simulation.add(2_000)
        yield 1
        assert simulation.relay.stats.sent >= 2_003
        assert simulation.relay.stats.outages <= 8

    simulation.run(script())


@pytest.mark.parametrize(("outage", "tries_per_second"), [(RESET, 20), (replace(RESET, certain=True), 1)])
def test_outage_that_breaks_every_connection_uses_no_attempts_and_causes_few_tries(
    outage: Outcome, tries_per_second: int
) -> None:
    simulation = Simulation(0, RaisingPublisher, steps_per_second=32)

    def script() -> Iterator[int]:
        simulation.outage = outage
        waiting = simulation.add(200)
        yield 4
        assert simulation.tries["orders"] <= 2 + 4 * tries_per_second
        assert simulation.relay.health().details["state"] == "broker-outage"
        simulation.outage = None
        yield 3
        assert waiting == set(simulation.accepted)

    simulation.run(script(), max_attempts=1)


def test_destination_is_probed_every_15_seconds_however_many_other_keys_are_held(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outages, "_MAX_PROBES_PER_SECOND", 0.1)
    simulation = Simulation(0)

    def script() -> Iterator[int]:
        simulation.outage = ERROR
        simulation.add(20, ERROR, destination="other")
        simulation.add(1)
        for _ in range(8):
            tries = simulation.tries["orders"]
            yield 16
            assert simulation.tries["orders"] > tries

    simulation.run(script())


@pytest.mark.parametrize("seed", SEEDS)
def test_connection_that_breaks_at_every_second_publish_creates_no_dead_letters(seed: int) -> None:
    breaks = itertools.chain([True] * 3, itertools.cycle([False, True]))

    class UnreliablePublisher(AtomicPublisher):
        def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
            return [RESET] * len(messages) if next(breaks) else super().publish(messages)

    simulation = Simulation(seed, UnreliablePublisher, steps_per_second=16)

    def script() -> Iterator[int]:
        nonlocal breaks
        simulation.add(300)
        yield 10
        breaks = itertools.repeat(False)
        yield 3
        assert set(simulation.outbox.states().values()) == {"SENT"}
        simulation.clock.advance(60)
        simulation.add(1, RESET)
        for _ in range(5):
            yield 2
            simulation.add(1)
        assert Counter(simulation.outbox.states().values())["DEAD"] == 1

    simulation.run(script(), max_attempts=2)


def test_backlog_behind_an_event_that_breaks_the_connection_is_parked_in_batches() -> None:
    simulation = Simulation(0, AtomicPublisher, steps_per_second=16)
    simulation.add(1, RESET, key="blocked")
    simulation.add(300, key="blocked")
    healthy = simulation.add(1, key="blocked", destination="other")  # in the same partition
    with patch.object(MemoryStore, "settle", autospec=True, side_effect=MemoryStore.settle) as settle:
        simulation.run(iter([1]))
    assert healthy == set(simulation.accepted)
    assert settle.call_count < 30
