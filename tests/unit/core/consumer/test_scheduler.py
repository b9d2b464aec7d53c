"""The consumer's scheduler in isolation: order per key, retry times and capacity limits."""

import itertools
from collections import defaultdict
from collections.abc import Callable
from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.scheduling.jobs import InParkingWorker, Job, Postponed, Running, Step
from pillarbox.core.consumer.scheduling.key_order import OVERHEAD_BYTES, Scheduler, list_following

MAX_MESSAGES, MAX_BYTES = 1_000, 1 << 30


def message(key: str | None, number: int = 0, *, source: str = "orders", body: bytes = b"") -> IncomingMessage:
    return IncomingMessage(source, {}, body, key, number, redelivered=False)


def add(scheduler: Scheduler, incoming: IncomingMessage) -> Job:
    scheduler.add(job := scheduler.create_job(incoming))
    return job


def release_due(scheduler: Scheduler, now: float) -> None:
    while scheduler.find_due(now):
        scheduler.release_first_due()


def take(scheduler: Scheduler, now: float, limit: int, step: Step = Step.APPLY_NEW) -> list[Job]:
    release_due(scheduler, now)
    jobs = scheduler.choose(step, limit)
    for job in jobs:
        scheduler.start(job, Running())
    return jobs


def remove_revoked(scheduler: Scheduler, is_assigned: Callable[[IncomingMessage], bool]) -> int:
    revoked = scheduler.find_revoked(is_assigned)
    for job in revoked:
        scheduler.remove(job)
    scheduler.schedule_again()
    return len(revoked)


def until(due: float) -> Postponed:
    return Postponed(Step.APPLY_NEW, due)


def scheduler_of(*keys: str | None) -> tuple[Scheduler, list[Job]]:
    scheduler = Scheduler(MAX_MESSAGES, MAX_BYTES)
    return scheduler, [add(scheduler, message(key, number)) for number, key in enumerate(keys)]


def test_next_event_of_a_key_waits_until_the_previous_one_is_finished() -> None:
    scheduler, (first, second, other) = scheduler_of("a", "a", "b")
    assert take(scheduler, 0, 1) == [first]
    assert take(scheduler, 0, 1) == [other]
    assert take(scheduler, 0, 1) == []
    scheduler.finish(first)
    assert take(scheduler, 0, 1) == [second]


def test_events_of_the_same_key_on_two_sources_do_not_wait_for_each_other() -> None:
    scheduler = Scheduler(MAX_MESSAGES, MAX_BYTES)
    jobs = [add(scheduler, message("a", source=source)) for source in ("orders", "payments")]
    assert [take(scheduler, 0, 1), take(scheduler, 0, 1)] == [[jobs[0]], [jobs[1]]]


def test_events_without_a_key_never_wait() -> None:
    scheduler, jobs = scheduler_of(None, None, None)
    assert [take(scheduler, 0, 1)[0] for _ in jobs] == jobs


def test_postponed_event_blocks_only_its_own_key() -> None:
    scheduler, (first, second, other) = scheduler_of("a", "a", "b")
    scheduler.requeue(*take(scheduler, 0, 1), until(10.0))
    assert take(scheduler, 5, 1) == [other]
    scheduler.finish(other)
    assert (take(scheduler, 9.9, 1), scheduler.next_due()) == ([], 10.0)
    assert take(scheduler, 10.0, 1) == [first]
    scheduler.finish(first)
    assert take(scheduler, 10.0, 1) == [second]


@pytest.mark.parametrize("headers", [{"ordered": "false"}, {"packedHeaders": '{"ordered":"false"}'}])
def test_unordered_events_never_wait_although_they_have_a_key(headers: dict[str, str]) -> None:
    scheduler, (ordered,) = scheduler_of("a")
    unordered = [add(scheduler, message("a")._replace(headers=headers)) for _ in range(2)]
    assert [take(scheduler, 0, 1)[0] for _ in range(3)] == [ordered, *unordered]


def test_capacity_is_limited_by_count_and_by_size_and_is_freed_on_finish() -> None:
    scheduler = Scheduler(2, MAX_BYTES)
    jobs = [add(scheduler, message(None)) for _ in range(2)]
    assert (scheduler.count_free_slots(), len(scheduler)) == (0, 2)
    take(scheduler, 0, 1)
    scheduler.finish(jobs[0])
    assert scheduler.count_free_slots() == 1
    size_limited = Scheduler(10, 1_000)
    (job,) = [add(size_limited, message(None, body=bytes(1_000 - OVERHEAD_BYTES)))]
    assert size_limited.count_free_slots() == 0
    take(size_limited, 0, 1)
    size_limited.finish(job)
    assert size_limited.count_free_slots() == 10


# Batches


def test_batch_takes_several_events_of_a_key_in_order_and_excludes_other_batches_from_that_key() -> None:
    scheduler, jobs = scheduler_of("a", "b", "a", "a", "b", None)
    assert take(scheduler, 0, 4) == [jobs[0], jobs[1], jobs[2], jobs[3]]
    assert take(scheduler, 0, 4) == [jobs[5]]
    for job in jobs[:4]:
        scheduler.finish(job)
    assert take(scheduler, 0, 4) == [jobs[4]]


def test_event_that_needs_its_own_transaction_is_not_batched_with_others_again() -> None:
    scheduler, jobs = scheduler_of("a", "b", "a", "c")
    batch = take(scheduler, 0, 10)
    assert batch == jobs
    jobs[0].needs_own_transaction = True
    for job in batch:
        scheduler.requeue(job)
    assert take(scheduler, 0, 10) == [jobs[1], jobs[3]]
    assert take(scheduler, 0, 10) == [jobs[0]]
    scheduler.finish(jobs[0])
    assert take(scheduler, 0, 10) == [jobs[2]]


def test_event_that_needs_its_own_transaction_ends_the_batch_for_its_key() -> None:
    scheduler, jobs = scheduler_of("a", "a", "a")
    jobs[1].needs_own_transaction = True
    for expected in jobs:
        assert take(scheduler, 0, 10) == [expected]
        scheduler.finish(expected)


def test_batch_does_not_pass_an_event_that_waits_for_another_step() -> None:
    scheduler, jobs = scheduler_of("a", "a", "a")
    scheduler.change_step(jobs[1], Step.PARK)

    assert take(scheduler, 0, 10, Step.PARK) == []
    assert take(scheduler, 0, 10) == [jobs[0]]


@pytest.mark.parametrize("is_finished", [False, True])
def test_key_waits_until_each_event_of_its_batch_has_ended(is_finished: bool) -> None:
    scheduler, (first, second, _) = scheduler_of("a", "a", "a")
    take(scheduler, 0, 2)

    if is_finished:
        scheduler.finish(first)
    else:
        scheduler.requeue(first)
    add(scheduler, message("a"))
    assert take(scheduler, 0, 1) == []

    scheduler.requeue(second)
    assert take(scheduler, 0, 1) == [second if is_finished else first]


# Jobs for the parking worker


def test_no_worker_gets_a_job_or_a_key_that_the_parking_worker_has() -> None:
    scheduler, (first, _, other) = scheduler_of("a", "a", "b")
    scheduler.start(first, InParkingWorker())
    assert take(scheduler, 0, 10) == [other]


@pytest.mark.parametrize("obstacle", ["size", "limit", "in progress"])
def test_following_jobs_are_taken_without_a_gap(obstacle: str) -> None:
    scheduler, jobs = scheduler_of(*"aaaaa")
    take(scheduler, 0, 2)
    if obstacle == "size":
        jobs[3].size = MAX_BYTES
    if obstacle == "in progress":
        scheduler.start(jobs[3], InParkingWorker())

    following = list_following(jobs[1], max_size=MAX_BYTES - 1, limit=1 if obstacle == "limit" else inf)

    assert following == [jobs[2]]


def test_postponed_job_keeps_its_due_time_when_its_step_changes() -> None:
    scheduler, (job,) = scheduler_of("a")
    scheduler.requeue(*take(scheduler, 0, 1), until(10.0))

    scheduler.change_step(job, Step.PARK)

    assert [take(scheduler, now, 1, Step.PARK) for now in (9.0, 10.0)] == [[], [job]]


# Revoked messages


def test_revoked_messages_are_removed_unless_they_are_in_progress() -> None:
    scheduler, jobs = scheduler_of("a", "a", "b", None, "c")
    (running,) = take(scheduler, 0, 1)
    (waiting,) = take(scheduler, 0, 1)
    scheduler.requeue(waiting, until(100.0))
    assert remove_revoked(scheduler, lambda incoming: incoming.position == 4) == 3
    assert take(scheduler, 0, 1) == [jobs[4]]
    assert (take(scheduler, 1_000, 1), len(scheduler)) == ([], 2)
    scheduler.finish(running)
    scheduler.finish(jobs[4])
    assert (len(scheduler), scheduler.next_due()) == (0, inf)


def test_key_is_unblocked_when_its_waiting_event_is_revoked() -> None:
    scheduler, (_, second) = scheduler_of("a", "a")
    scheduler.requeue(*take(scheduler, 0, 1), until(100.0))
    assert remove_revoked(scheduler, lambda incoming: incoming.position == 1) == 1
    assert take(scheduler, 0, 1) == [second]


def test_revoking_a_message_does_not_start_a_key_twice() -> None:
    scheduler, jobs = scheduler_of("a", "a", "b", "b", "c")
    take(scheduler, 0, 1)

    remove_revoked(scheduler, lambda incoming: incoming.key != "c")

    assert [take(scheduler, 0, 1) for _ in range(2)] == [[jobs[2]], []]


def test_closed_source_leaves_nothing_to_acknowledge_or_to_run_again() -> None:
    scheduler, (finished, running) = scheduler_of("a", "b")
    take(scheduler, 0, 2)
    scheduler.finish(finished)

    scheduler.disown_all()
    scheduler.requeue(running)
    remove_revoked(scheduler, lambda _: True)

    assert (scheduler.finished, take(scheduler, 0, 1)) == ([], [])


# Property-based tests


class SchedulerStateMachine(RuleBasedStateMachine):
    """For any sequence of operations, each key is handled serially and in order, and no job is lost or repeated."""

    def __init__(self) -> None:
        super().__init__()
        self.scheduler = Scheduler(12, MAX_BYTES)
        self.now = 0.0
        self.numbers = itertools.count()
        self.queued: dict[object, list[Job]] = defaultdict(list)
        self.in_progress: list[list[Job]] = []
        self.due: dict[int, float] = {}

    @precondition(lambda self: self.scheduler.count_free_slots() > 0)
    @rule(key=st.sampled_from(["a", "b", "c", None]))
    def arrive(self, key: str | None) -> None:
        number = next(self.numbers)
        job = add(self.scheduler, message(key, number))
        self.queued[key if key is not None else number].append(job)

    @rule(limit=st.integers(1, 5))
    def take(self, limit: int) -> None:
        jobs = take(self.scheduler, self.now, limit)
        assert len(jobs) <= limit
        if not jobs:
            assert not [key for key in self.queued if self._is_ready(key)]
            return
        assert len(jobs) == 1 or not any(job.needs_own_transaction for job in jobs)
        for key, jobs_of_key in self._by_key(jobs).items():
            assert self._is_ready(key)
            assert jobs_of_key == self.queued[key][: len(jobs_of_key)]
        self.in_progress.append(jobs)

    @precondition(lambda self: self.in_progress)
    @rule(data=st.data())
    def settle(self, data: st.DataObject) -> None:
        jobs = self.in_progress.pop(data.draw(st.integers(0, len(self.in_progress) - 1)))
        blocked_keys: set[object] = set()
        for job in jobs:
            key = self._key_of(job)
            if key in blocked_keys:
                self.scheduler.requeue(job)
                continue
            match data.draw(st.sampled_from(["done", "later", "again"])):
                case "done":
                    self.queued[key].remove(job)
                    self.scheduler.finish(job)
                case "later":
                    job.needs_own_transaction = data.draw(st.booleans())
                    self.due[job.sequence] = self.now + data.draw(st.sampled_from([1.0, 5.0]))
                    self.scheduler.requeue(job, until(self.due[job.sequence]))
                    blocked_keys.add(key)
                case _:
                    self.scheduler.requeue(job)
                    blocked_keys.add(key)

    @rule(seconds=st.sampled_from([0.5, 3.0]))
    def wait(self, seconds: float) -> None:
        self.now += seconds

    @rule(lost=st.sets(st.integers(0, 40), max_size=5))
    def revoke(self, lost: set[int]) -> None:
        revoked = [
            job
            for jobs in self.queued.values()
            for job in jobs
            if job.incoming.position in lost and not any(job in batch for batch in self.in_progress)
        ]
        assert remove_revoked(self.scheduler, lambda incoming: incoming.position not in lost) == len(revoked)
        for job in revoked:
            self.queued[self._key_of(job)].remove(job)

    @invariant()
    def counts_match_the_model(self) -> None:
        assert len(self.scheduler) == sum(map(len, self.queued.values()))
        assert sum(job.in_progress for job in self.scheduler) == sum(map(len, self.in_progress))
        ready = [self._due(key) for key in self.queued if self.queued[key] and not self._is_in_progress(key)]
        release_due(self.scheduler, self.now)
        if self.scheduler.ready[Step.APPLY_NEW]:
            assert min(ready) <= self.now
        else:
            assert self.now < self.scheduler.next_due() == min(ready, default=inf)

    def _key_of(self, job: Job) -> object:
        return job.incoming.position if job.incoming.key is None else job.incoming.key

    def _by_key(self, jobs: list[Job]) -> dict[object, list[Job]]:
        grouped: dict[object, list[Job]] = defaultdict(list)
        for job in jobs:
            grouped[self._key_of(job)].append(job)
        return grouped

    def _is_in_progress(self, key: object) -> bool:
        return any(self._key_of(job) == key for batch in self.in_progress for job in batch)

    def _due(self, key: object) -> float:
        head = self.queued[key][0]
        return self.due.get(head.sequence, 0.0) if isinstance(head.state, Postponed) else 0.0

    def _is_ready(self, key: object) -> bool:
        return bool(self.queued[key]) and not self._is_in_progress(key) and self._due(key) <= self.now


TestSchedulerStateMachine = SchedulerStateMachine.TestCase


@given(st.lists(st.sampled_from("abcdef"), max_size=60), st.integers(1, 8))
def test_every_event_is_taken_once_and_in_key_order(keys: list[str], limit: int) -> None:
    scheduler, jobs = scheduler_of(*keys)
    seen: list[Job] = []
    while batch := take(scheduler, 0, limit):
        seen += batch
        for job in batch:
            scheduler.finish(job)
    assert sorted(job.sequence for job in seen) == list(range(len(jobs)))
    for key in set(keys):
        sequences = [job.sequence for job in seen if job.incoming.key == key]
        assert sequences == sorted(sequences)
    assert (len(scheduler), scheduler.count_free_slots()) == (0, MAX_MESSAGES)


def test_size_limit_applies_to_the_sum_of_the_buffered_messages() -> None:
    scheduler, free_slots = Scheduler(max_messages=10, max_bytes=25_000), []
    for key in "abc":
        add(scheduler, IncomingMessage("orders", {}, bytes(10_000), key, None, False))
        free_slots.append(scheduler.count_free_slots())
    assert free_slots == [9, 8, 0]


def test_postponed_jobs_keep_their_due_times_when_another_message_is_revoked() -> None:
    scheduler = Scheduler(10, 1 << 20)
    late, early, _ = (add(scheduler, IncomingMessage("orders", {}, b"", key, None, False)) for key in "abc")
    take(scheduler, 0.0, 2)
    scheduler.requeue(late, until(20.0))
    scheduler.requeue(early, until(10.0))
    assert remove_revoked(scheduler, lambda incoming: incoming.key != "c") == 1
    assert [take(scheduler, now, 10) for now in (0.0, 10.0, 20.0)] == [[], [early], [late]]


def test_postponed_job_that_has_become_due_can_be_parked_instead_of_run() -> None:
    scheduler = Scheduler(10, 1 << 20)
    job = add(scheduler, IncomingMessage("orders", {}, b"", "a", None, False))
    scheduler.start(job, InParkingWorker())
    scheduler.requeue(job, until(10.0))
    release_due(scheduler, 10.0)
    scheduler.change_step(job, Step.PARK)
    assert (take(scheduler, 10.0, 1), take(scheduler, 10.0, 1, Step.PARK)) == ([], [job])
