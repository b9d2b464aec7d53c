"""The database loses its latest commits, as after a failover to a lagging replica, and reuses their row IDs."""

from collections.abc import Collection, Sequence

from sqlalchemy import make_url

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import Outcome
from pillarbox.events.message import Message
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until
from tests.crash.relay_harness import RelayHarness
from tests.integration.core.relay.helpers import running_relay


def test_new_event_that_reuses_the_row_id_of_an_event_in_flight_is_still_published(harness: RelayHarness) -> None:
    class FailoverDuringPublish(MemoryPublisher):
        def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
            if not self.arrived:
                for table in ("pillarbox_ready", "pillarbox_event"):
                    harness.execute(
                        f"TRUNCATE TABLE {table}{' RESTART IDENTITY' if harness.database.is_postgres else ''}"
                    )
                harness.add("k", "k", "k")
                proxy.cut()
            return super().publish(messages, unordered)

    harness.add("k", "k", "k")
    broker, url = FailoverDuringPublish(), make_url(harness.url)
    with FaultProxy(url.host or "", url.port or 0) as proxy, running_relay(proxy.through(harness.url), broker):
        wait_until(lambda: harness.scalar("SELECT count(*) FROM pillarbox_receipt") == 3, 30, "the new events")
    assert len({message.event_id for message in broker.arrived}) == 6
