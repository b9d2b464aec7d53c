"""Run all Kafka experiments that the given servers allow, and give the reason for each one that is skipped."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from pillarbox.errors import ConfigError
from pillarbox_lab.kafka.cluster import private_cluster
from pillarbox_lab.kafka.experiment import Experiment
from pillarbox_lab.kafka.idempotence import IDEMPOTENCE_EXPERIMENTS, run_idempotence_experiment
from pillarbox_lab.kafka.proxies import open_kafka_proxies, proxy_unavailable_reason
from pillarbox_lab.kafka.replicas import EARLY_KILL_EXPERIMENTS, LATE_KILL_EXPERIMENTS, run_leader_failure

NEEDS_HOME: Final = "this experiment kills brokers, so the lab must start its own cluster. Use --kafka-home DIR."
NEEDS_VIA: Final = (
    "this experiment needs proxies in front of the brokers."
    " Use --broker with --kafka-address-map ADVERTISED=REAL,…, or use --kafka-home DIR."
)

ResultCallback = Callable[[Experiment], None]


def run_experiments(
    broker: str | None = None,
    *,
    via: str | None = None,
    home: Path | None = None,
    events: int = 20,
    on_result: ResultCallback = lambda experiment: None,
) -> tuple[Experiment, ...]:
    """Run the experiments and return their results, including those that were skipped.

    Args:
        broker: The ``kafka://`` URL of a cluster for the idempotence experiments.
        via: One `advertised=real` address pair per broker. A proxy listens on the first and forwards to the second.
        home: A Kafka distribution from which to start a temporary cluster. The experiments that kill brokers need it.
            The idempotence experiments also use that cluster unless ``broker`` and ``via`` are given.
        events: The number of events per experiment.
        on_result: Called with each result as soon as it is available.

    Raises:
        LabError: The cluster did not reach a state that an experiment needs (PB-100).
        ConfigError: ``broker`` or ``via`` is invalid (PB-001).
    """
    results: list[Experiment] = []

    def report(experiment: Experiment) -> None:
        results.append(experiment)
        on_result(experiment)

    # The brokers' addresses, for clients that must bypass the proxies.
    direct_bootstrap = None if broker is None or via is None else _parse_bootstrap(broker)
    with private_cluster(home) if home is not None else nullcontext() as cluster:
        if cluster is not None and direct_bootstrap is None:
            direct_bootstrap = cluster.bootstrap
            via = cluster.via

        reason = NEEDS_VIA if direct_bootstrap is None or via is None else proxy_unavailable_reason(via)
        if direct_bootstrap is None or via is None or reason is not None:
            for experiment in IDEMPOTENCE_EXPERIMENTS:
                report(replace(experiment, reason=reason))
        else:
            with open_kafka_proxies(via) as proxies:
                for experiment in IDEMPOTENCE_EXPERIMENTS:
                    report(run_idempotence_experiment(experiment, direct_bootstrap, proxies, events))

        for group in (EARLY_KILL_EXPERIMENTS, LATE_KILL_EXPERIMENTS):
            skipped = [replace(experiment, reason=NEEDS_HOME) for experiment in group]
            for experiment in skipped if cluster is None else run_leader_failure(cluster, group, events):
                report(experiment)

    return tuple(results)


def _parse_bootstrap(url: str) -> str:
    scheme, _, rest = url.partition("://")
    if scheme != "kafka" or not rest or "@" in rest or "?" in rest:
        raise ConfigError("The Kafka experiments need --broker kafka://host:port,… without credentials or options.")
    return rest.rstrip("/")
