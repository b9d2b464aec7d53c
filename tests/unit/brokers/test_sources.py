"""Message source logic that needs no broker: offset tracking and buffering."""

from hypothesis import given
from hypothesis import strategies as st

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.kafka.offsets import PartitionTracker
from pillarbox.brokers.kafka.source import MessageBuffer

PARTITION = ("orders", 0)


@given(st.permutations(range(8)), st.integers(0, 8))
def test_only_contiguous_finished_offsets_are_committed(order: list[int], finished: int) -> None:
    partitions = PartitionTracker()
    partitions.assigned([PARTITION])
    positions = [partitions.record_delivery(PARTITION, offset) for offset in range(8)]
    committed = 0
    for offset in order[:finished]:
        position = positions[offset]
        assert position is not None
        committed = partitions.finish([position])[PARTITION]
    done = set(order[:finished])
    assert committed == next(offset for offset in range(9) if offset not in done)


def test_recreated_topic_restarts_its_offsets_and_old_messages_can_still_finish() -> None:
    partitions, partition = PartitionTracker(), ("orders", 0)
    partitions.assigned([partition])
    old = [partitions.record_delivery(partition, offset) for offset in range(300)]
    partitions.finish(position for position in old[:299] if position)
    new = [partitions.record_delivery(partition, offset) for offset in range(35)]
    assert partitions.finish(position for position in new if position) == {partition: 35}
    assert old[299]
    assert partitions.owns(old[299]), "no other consumer can receive a message of the deleted topic"
    assert partitions.finish([old[299]]) == {}


def test_the_buffer_is_limited_by_count_and_size_and_drops_revoked_messages() -> None:
    buffer = MessageBuffer(max_messages=3, max_bytes=100)
    for number in range(3):
        assert not buffer.full
        buffer.add(IncomingMessage("orders", {}, b"x" * 10, None, number, False))
    assert buffer.full
    buffer.retain(lambda incoming: incoming.position != 1)
    assert [incoming.position for incoming in buffer.take(9)] == [0, 2]
    buffer.add(IncomingMessage("orders", {}, b"x" * 100, None, 3, False))
    assert buffer.full
    buffer.take(1)
    assert not buffer.full
