"""Experiments showing which acknowledged records survive the loss of the leader, with acks=0, acks=1 and acks=all.

Both followers are frozen with SIGSTOP, and then the leader is killed. In the *early* experiments, the followers still
count as in sync at that point. In the *late* experiments, the leader is the only in-sync replica left.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Final
from uuid import uuid4

from msgspec.structs import replace

from pillarbox_lab.kafka.cluster import BROKER_IDS, Cluster
from pillarbox_lab.kafka.experiment import Experiment, ReplicaState, Setting
from pillarbox_lab.kafka.topics import (
    TrackingProducer,
    count_records,
    read_outcomes,
    read_replica_state,
    temporary_topic,
    wait_for,
)

LEADER, *FOLLOWERS = BROKER_IDS
_FAILOVER_TIMEOUT: Final = 30.0  # seconds for the cluster to drop an unresponsive broker or elect a new leader
_PENDING_FETCH_SECONDS: Final = 1.0  # time for pending fetches to end: five times replica.fetch.wait.max.ms
_UNCLEAN_ELECTION: Final = "unclean.leader.election.enable"
_TOPIC_SETTINGS: Final = ("min.insync.replicas", _UNCLEAN_ELECTION)  # all other settings are for the producer
_NOT_IDEMPOTENT: Final[Mapping[str, Setting]] = {"enable.idempotence": False, "message.timeout.ms": 60_000}
_IDEMPOTENT: Final[Mapping[str, Setting]] = {"acks": "all", "enable.idempotence": True, "message.timeout.ms": 60_000}
_EARLY_FAULT: Final = "both followers are frozen, and the leader is killed while they still count as in sync"
_LATE_FAULT: Final = "both followers are frozen until they leave the in-sync set, and then the leader is killed"

ACKS_0: Final = Experiment(
    id="K4",
    title="acks=0, leader killed early",
    fault=_EARLY_FAULT,
    explanation="The client does not wait for a response. 'Delivered' only means that the record was sent.",
    expect_lost="all",
    settings={**_NOT_IDEMPOTENT, "acks": "0", "min.insync.replicas": 1},
)
ACKS_1: Final = Experiment(
    id="K5",
    title="acks=1, leader killed early",
    fault=_EARLY_FAULT,
    explanation="Only the leader had the records. The new leader counted as in sync but had not fetched them yet.",
    expect_lost="all",
    settings={**_NOT_IDEMPOTENT, "acks": "1", "min.insync.replicas": 1},
)
ACKS_ALL: Final = Experiment(
    id="K6",
    title="acks=all, leader killed early",
    fault=_EARLY_FAULT,
    explanation="A record is only acknowledged once all in-sync followers have it, regardless of min.insync.replicas."
    " The client resends it to the new leader.",
    settings={**_IDEMPOTENT, "min.insync.replicas": 1},
)
MIN_ISR_1: Final = Experiment(
    id="K7",
    title="acks=all with min.insync.replicas=1, leader killed late and restarted",
    fault=_LATE_FAULT,
    explanation="The leader acknowledges as the only in-sync replica. No other replica may become leader,"
    " so the topic is unavailable until the leader restarts.",
    settings={**_IDEMPOTENT, "min.insync.replicas": 1, _UNCLEAN_ELECTION: False},
)
MIN_ISR_1_UNCLEAN: Final = Experiment(
    id="K8",
    title="acks=all with min.insync.replicas=1 and unclean leader election, leader killed late",
    fault=_LATE_FAULT,
    explanation="The leader acknowledges as the only in-sync replica. A replica without the records then replaces it.",
    expect_lost="all",
    settings={**_IDEMPOTENT, "min.insync.replicas": 1, _UNCLEAN_ELECTION: True},
)
MIN_ISR_2: Final = Experiment(
    id="K9",
    title="acks=all with min.insync.replicas=2, leader killed late",
    fault=_LATE_FAULT,
    explanation="The leader rejects the records because too few replicas are in sync, so the producer can resend them.",
    expect_acknowledged="none",
    settings={**_IDEMPOTENT, "message.timeout.ms": 3_000, "min.insync.replicas": 2, _UNCLEAN_ELECTION: False},
)
EARLY_KILL_EXPERIMENTS: Final = (ACKS_0, ACKS_1, ACKS_ALL)
LATE_KILL_EXPERIMENTS: Final = (MIN_ISR_1, MIN_ISR_1_UNCLEAN, MIN_ISR_2)


@dataclass(slots=True)
class _ExperimentRun:
    experiment: Experiment
    topic: str
    producer: TrackingProducer
    event_ids: list[str]
    replica_states: list[ReplicaState] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def run_leader_failure(cluster: Cluster, experiments: Sequence[Experiment], events: int = 20) -> tuple[Experiment, ...]:
    """Run all early or all late experiments together, killing the leader only once. Then restore the cluster."""
    started = time.monotonic()
    early = experiments is EARLY_KILL_EXPERIMENTS
    leader = cluster.address(LEADER)
    followers = ",".join(map(cluster.address, FOLLOWERS))
    with _prepare_runs(cluster, experiments, events) as runs:
        cluster.freeze(*FOLLOWERS)
        if early:
            # Each follower has a fetch request pending. If the leader's response contained the new records, the
            # follower would read them from its socket after it resumed. So send nothing until the leader has answered
            # those requests with empty responses.
            time.sleep(_PENDING_FETCH_SECONDS)
        else:
            leader_only = (LEADER,)
            wait_for(
                lambda: all(read_replica_state(leader, run.topic).in_sync == leader_only for run in runs),
                "only the leader is in sync",
                _FAILOVER_TIMEOUT,
            )

        for run in runs:
            for event_id in run.event_ids:
                run.producer.send(event_id)
        for run in runs:
            # ACKS_ALL gets a short timeout, because its records cannot be acknowledged while the followers are frozen.
            run.producer.flush(0.2 if run.experiment is ACKS_ALL else 10)

        _record_replica_states(leader, runs, "after sending")
        for run in runs:
            errors = run.producer.errors
            rejected = f", {len(errors)} rejected ({', '.join(sorted(set(errors.values())))})" if errors else ""
            run.notes.append(f"when the leader was killed: {len(run.producer.offsets)} acknowledged{rejected}")

        cluster.kill(LEADER)
        cluster.thaw(*FOLLOWERS)
        runs_with_failover = [run for run in runs if early or run.experiment is MIN_ISR_1_UNCLEAN]
        wait_for(
            lambda: all(read_replica_state(followers, run.topic).leader in FOLLOWERS for run in runs_with_failover),
            "a new leader is elected",
            _FAILOVER_TIMEOUT,
        )
        _record_replica_states(followers, runs, "after the kill")
        if early:
            for run in runs:
                run.producer.flush(60)

        # Count the surviving records only after the old leader has restarted and synchronized with the others.
        cluster.start(LEADER)
        bootstrap = cluster.bootstrap
        wait_for(
            lambda: all(read_replica_state(bootstrap, run.topic).in_sync == BROKER_IDS for run in runs),
            "all replicas are in sync again",
        )
        _record_replica_states(bootstrap, runs, "after the restart")
        return tuple(
            replace(
                run.experiment,
                events=read_outcomes(bootstrap, run.topic, run.event_ids, run.producer.offsets),
                replica_states=tuple(run.replica_states),
                notes=tuple(run.notes),
                seconds=time.monotonic() - started,
            )
            for run in runs
        )


@contextmanager
def _prepare_runs(cluster: Cluster, experiments: Sequence[Experiment], events: int) -> Iterator[list[_ExperimentRun]]:
    with ExitStack() as stack:
        runs = []
        for experiment in experiments:
            config = {
                name: str(value).lower() for name, value in experiment.settings.items() if name in _TOPIC_SETTINGS
            }
            new_topic = temporary_topic(cluster.bootstrap, experiment.id, replicas=BROKER_IDS, config=config)
            topic = stack.enter_context(new_topic)
            settings = {name: value for name, value in experiment.settings.items() if name not in _TOPIC_SETTINGS}
            # Bootstrap from the leader, so that the producer never contacts a frozen broker.
            producer = TrackingProducer(cluster.address(LEADER), topic, settings)
            runs.append(_ExperimentRun(experiment, topic, producer, [str(uuid4()) for _ in range(events)]))

        for run in runs:
            run.producer.warm_up()  # sends one extra record, so that the connection is open before the fault
            wait_for(lambda topic=run.topic: count_records(cluster.bootstrap, topic) == 1, "the warm-up is replicated")  # type: ignore[misc]

        _record_replica_states(cluster.bootstrap, runs, "before")
        yield runs


def _record_replica_states(bootstrap: str, runs: Sequence[_ExperimentRun], stage: str) -> None:
    for run in runs:
        run.replica_states.append(read_replica_state(bootstrap, run.topic, stage))
