"""A database that comes back without its last commits, as a replica does that was behind: their ids are drawn again."""

from collections.abc import Collection, Sequence

from sqlalchemy import make_url

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import Outcome
from pillarbox.events.message import Message
from pillarbox.testing.proxy import FaultProxy
from tests.crash.relay_harness import Lab
from tests.integration.relay.working import relay
from tests.waiting import wait_until


def test_a_new_event_with_the_id_of_one_that_was_on_its_way_is_not_taken_for_sent(lab: Lab) -> None:
    class FailsOverMeanwhile(MemoryPublisher):
        def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
            if not self.arrived:
                for table in ("outbox_ready", "outbox_event"):
                    lab.execute(f"TRUNCATE TABLE {table}{' RESTART IDENTITY' if lab.world.is_postgres else ''}")
                lab.add("k", "k", "k")
                proxy.cut()
            return super().publish(messages, unordered)

    lab.add("k", "k", "k")
    broker, url = FailsOverMeanwhile(), make_url(lab.url)
    with FaultProxy(url.host or "", url.port or 0) as proxy, relay(proxy.through(lab.url), broker):
        wait_until(lambda: lab.one("SELECT count(*) FROM outbox_receipt") == 3, 30, "the new ones")
    assert len({message.event_id for message in broker.arrived}) == 6
