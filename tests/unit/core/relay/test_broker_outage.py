"""How the relay probes the broker during an outage, and how it returns to full batches."""

import pytest

from pillarbox.brokers import Unavailable
from pillarbox.core.relay import RelayStats
from pillarbox.core.relay.batch import Decision
from pillarbox.core.relay.outages import BrokerOutage
from tests.support.relay_intervals import settings_with_intervals

FAILED, CONFIRMED = Decision(broker_outage=Unavailable("connection refused")), Decision(broker_answered=True)


@pytest.fixture
def stats() -> RelayStats:
    return RelayStats()


@pytest.fixture
def outage(stats: RelayStats) -> BrokerOutage:
    """An outage that started at the time 10."""
    outage = BrokerOutage(settings_with_intervals(probe_interval=2), stats, lambda: 0.0)
    assert (outage.allows_batch(0, 1), outage.limit_batch_size(500), outage.duration(5)) == (True, 500, 0)
    outage.record_batch(FAILED, 10)
    return outage


def test_one_event_is_probed_per_interval(outage: BrokerOutage) -> None:
    assert (outage.allows_batch(11.9, 0), outage.seconds_until_probe(11)) == (False, 1)
    assert (outage.allows_batch(12, 0), outage.limit_batch_size(500)) == (True, 1)
    assert not outage.allows_batch(12, 1), "a probe waits for the batch in flight"
    outage.record_batch(FAILED, 12)
    assert not outage.allows_batch(13, 0)


def test_failed_probes_belong_to_the_same_outage(outage: BrokerOutage, stats: RelayStats) -> None:
    outage.record_batch(FAILED, 12)
    assert (outage.duration(70), stats.outages, outage.reason) == (60, 1, "connection refused")
    outage.record_batch(CONFIRMED, 70)
    assert (outage.is_active, outage.duration(71), outage.reason) == (False, 0, "")


def test_the_batch_size_grows_gradually_after_an_outage(outage: BrokerOutage) -> None:
    sizes = []
    for now in range(12, 16):
        outage.record_batch(CONFIRMED, now)
        sizes.append(outage.limit_batch_size(500))
    assert sizes == [8, 64, 500, 500]
