"""All experiments with Kafka alone, in their order; what cannot be run here says why, and what is expected of it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from pillarbox.errors import ConfigError
from pillarbox_lab.kafka.cluster import private_cluster
from pillarbox_lab.kafka.idempotence import SESSIONS, run_session
from pillarbox_lab.kafka.proxies import kafka_via, proxy_unavailable_reason
from pillarbox_lab.kafka.replicas import EARLY, LATE, strike
from pillarbox_lab.kafka.trial import Trial

NEEDS_HOME: Final = "it kills brokers, so it needs a cluster of the lab's own: give --kafka-home DIR (a distribution)."
NEEDS_VIA: Final = (
    "proxies must stand before the brokers: give --broker with --kafka-via ADVERTISED=REAL,… or --kafka-home DIR."
)

Show = Callable[[Trial], None]


def run_trials(
    broker: str | None = None,
    *,
    via: str | None = None,
    home: Path | None = None,
    events: int = 20,
    show: Show = lambda trial: None,
) -> tuple[Trial, ...]:
    """Run what can be run; ``show`` hears of each trial as soon as it is over.

    ``broker`` is the URL of a cluster (``kafka://…``) for the trials of idempotence, whose answers are lost on the way
    ``via`` the proxies. ``home`` is a Kafka distribution, from which a cluster is started for the trials that kill
    brokers, and for the others if there is no ``broker``. Raises LabError (PB-100) when a cluster does not do what a
    trial waits for, ConfigError (PB-001) for a ``via`` that cannot be read.
    """
    done: list[Trial] = []

    def tell(trial: Trial) -> None:
        done.append(trial)
        show(trial)

    direct = None if broker is None or via is None else _bootstrap(broker)
    with private_cluster(home) if home is not None else nullcontext() as cluster:
        if cluster is not None and direct is None:
            direct, via = cluster.bootstrap, cluster.via
        reason = NEEDS_VIA if direct is None or via is None else proxy_unavailable_reason(via)
        if direct is None or via is None or reason is not None:
            for trial in SESSIONS:
                tell(replace(trial, reason=reason))
        else:
            with kafka_via(via) as proxies:
                for trial in SESSIONS:
                    tell(run_session(trial, direct, proxies, events))
        for planned in (EARLY, LATE):
            left_out = [replace(one, reason=NEEDS_HOME) for one in planned]
            for trial in left_out if cluster is None else strike(cluster, planned, events):
                tell(trial)
    return tuple(done)


def _bootstrap(url: str) -> str:
    scheme, _, rest = url.partition("://")
    if scheme != "kafka" or not rest or "@" in rest or "?" in rest:
        raise ConfigError("The lab's Kafka experiments take --broker kafka://host:port,… without user and options.")
    return rest.rstrip("/")
