"""The database broker stores a whole batch or nothing, and confirms each message with its own position.

PostgreSQL has two ways to append: one statement for a small batch of existing topics, and a transaction for the others.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Connection, NullPool, create_engine

from pillarbox import install
from pillarbox.brokers.database import publisher as publisher_module
from pillarbox.brokers.database.connection import BrokerDatabase, OutboxDatabase, query
from pillarbox.brokers.database.publisher import DatabasePublisher
from pillarbox.brokers.database.sql import topics as topics_module
from pillarbox.brokers.database.sql.topics import (
    PARTITIONS,
    NewRecord,
    Topics,
    append,
    append_in_one_statement,
    lock_partitions,
)
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown, Withheld
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Topic
from pillarbox.events.message import Message
from pillarbox.events.partitions import hash_of
from pillarbox_lab.conformance.publisher_harness import message
from services.waiting import wait_until
from tests.support.deadlines import FOREVER
from tests.support.fake_clock import FakeClock

Append = Callable[[Connection, Sequence[NewRecord]], list[tuple[int, int]]]


def on(*names: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("database_name", names, indirect=True)


@pytest.fixture
def topics(database_url: str) -> Iterator[Topics]:
    install(database_url, ["outbox"])
    with Topics(f"database+{database_url}", timeout=FOREVER) as topics:
        yield topics


@pytest.fixture
def publisher(topics: Topics, database_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[DatabasePublisher]:
    monkeypatch.setattr(publisher_module, "time", FakeClock())  # Only a quick failure is tried again.
    with closing(DatabasePublisher(f"database+{database_url}", timeout=FOREVER)) as publisher:
        yield publisher


def mixed_batch(*topics: str) -> list[Message]:
    """Return messages whose topics and keys alternate, with payloads of different sizes."""
    keys = ["b", "a", "line\nbreak 😀", "b", "a", "b"]
    return [
        message(Topic(topic), key=key, payload=topic.encode() * size)
        for size, key in enumerate(keys)
        for topic in topics
    ]


def assert_stored(topics: Topics, sent: Sequence[Message], outcomes: Sequence[Outcome]) -> None:
    """Assert that the broker has exactly these messages, in order, without gaps and at their confirmed positions."""
    expected = defaultdict[tuple[str, int], list[tuple[str, str | None, bytes]]](list)
    for outgoing, outcome in zip(sent, outcomes, strict=True):
        number = hash_of(outgoing.key or outgoing.event_id) % PARTITIONS
        partition = expected[outgoing.destination, number]
        assert outcome == Confirmed(number, len(partition))
        partition.append((outgoing.event_id, outgoing.key, outgoing.payload))

    stored = {
        (topic, record.partition, record.offset): (record.headers["id"], record.key, record.body)
        for topic in topics.names()
        for record in topics.records(topic)
    }
    assert stored == {(*place, offset): row for place, rows in expected.items() for offset, row in enumerate(rows)}

    ends = {(topic, number): found.stop for topic in topics.names() for number, found in topics.offsets(topic).items()}
    assert {place: end for place, end in ends.items() if end} == {place: len(rows) for place, rows in expected.items()}


@pytest.mark.matrix("each_case_and_database")
@on("sqlite", "postgres", "mysql")
def test_each_message_is_stored_once_at_its_confirmed_position(
    topics: Topics, publisher: DatabasePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topics_module, "_MAX_STATEMENT_BYTES", 50)
    new_topics = mixed_batch("refunds", "orders")
    existing_topics = [*mixed_batch("orders", "refunds")[1:], message(Topic("orders"), key=None)]
    one_new_topic = mixed_batch("orders", "payments", "refunds")
    large = [*mixed_batch("refunds"), message(Topic("orders"), key="a", payload=bytes(1_100_000))]
    batches = [new_topics, existing_topics, one_new_topic, large, mixed_batch("payments", "orders")]

    outcomes = [outcome for batch in batches for outcome in publisher.publish(batch)]

    assert_stored(topics, [outgoing for batch in batches for outgoing in batch], outcomes)


@on("sqlite")
def test_refused_messages_are_not_stored_and_do_not_shift_the_positions_of_the_others(
    topics: Topics, database_url: str
) -> None:
    batch = [message(Topic("orders"), key=key) for key in "abaabcd"]
    batch[2] = batch[2]._replace(payload=bytes(101))
    batch[5] = batch[5]._replace(headers=f'{{"note":"{"x" * 20}"}}')
    batch[6] = batch[6]._replace(destination="with\0nul")
    batch += [batch[2], message(Topic("orders"), destination="x" * 256)]

    with closing(DatabasePublisher(f"database+{database_url}", max_record_bytes=100)) as publisher:
        outcomes = publisher.publish(batch)

    refused = [type(outcomes[index]) for index in (2, 3, 5, 6, 7, 8)]
    assert refused == [Rejected, Withheld, Rejected, Rejected, Withheld, Rejected]
    assert_stored(topics, [batch[index] for index in (0, 1, 4)], [outcomes[index] for index in (0, 1, 4)])


@on("mysql")
def test_a_message_that_escaping_could_make_too_large_for_mysql_is_rejected(topics: Topics, database_url: str) -> None:
    [(packet,)] = topics.database.query("SELECT @@max_allowed_packet")

    with closing(DatabasePublisher(f"database+{database_url}", max_record_bytes=packet)) as publisher:
        (outcome,) = publisher.publish([message(Topic("orders"), payload=bytes(packet // 2))])

    assert isinstance(outcome, Rejected)
    assert "max_allowed_packet" in outcome.reason


@pytest.mark.matrix("each_case_and_database")
@on("sqlite", "postgres", "mysql")
def test_a_batch_that_fails_at_any_step_leaves_nothing(
    topics: Topics, publisher: DatabasePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    def append_and_fail(connection: Connection, records: Sequence[NewRecord]) -> None:
        append(connection, records)
        raise BrokerUnavailableError("The connection was lost before the commit.")

    first = mixed_batch("orders", "refunds")
    confirmed = publisher.publish(first)

    with monkeypatch.context() as patch:
        patch.setattr(publisher_module, "append", append_and_fail)
        outcomes = publisher.publish(mixed_batch("orders", "payments"))

    # A row that takes the next offset of the batch's last message makes its INSERT fail.
    topics.database.execute("UPDATE pillarbox_broker_message SET message_offset = 3 WHERE message_offset = 2")
    outcomes += publisher.publish([message(Topic("orders"), key="a"), message(Topic("refunds"), key="b")])
    topics.database.execute("UPDATE pillarbox_broker_message SET message_offset = 2 WHERE message_offset = 3")

    assert {type(outcome) for outcome in outcomes} <= {Unavailable, Unknown}
    assert_stored(topics, first, confirmed)


@pytest.mark.parametrize(
    ("database_name", "method"), [("sqlite", "write"), ("postgres", "write_in_autocommit")], indirect=["database_name"]
)
@pytest.mark.parametrize(
    ("tries", "expected"),
    [
        (["not sent", "not sent"], Unavailable),
        (["no response", "not sent"], Unknown),
        (["not sent", "no response"], Unknown),
        (["no response", "works"], Confirmed),
    ],
    ids=["never-sent", "first-try-sent", "second-try-sent", "second-try-works"],
)
def test_a_batch_is_unknown_if_either_try_may_have_committed(
    topics: Topics,
    publisher: DatabasePublisher,
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    tries: list[str],
    expected: type[Outcome],
) -> None:
    write = getattr(BrokerDatabase, method)
    faults = iter(tries)

    def write_with_fault(database: BrokerDatabase, work: Callable[[Connection], Any]) -> Any:
        fault = next(faults)
        result = None if fault == "not sent" else write(database, work)
        if fault != "works":
            raise BrokerUnavailableError("The connection was lost.")
        return result

    publisher.publish(mixed_batch("orders"))
    batch = mixed_batch("orders")
    monkeypatch.setattr(BrokerDatabase, method, write_with_fault)

    outcomes = publisher.publish(batch)

    assert list(map(type, outcomes)) == [expected] * len(batch)
    stored = {Confirmed(record.partition, record.offset): record.headers["id"] for record in topics.records("orders")}
    for outgoing, outcome in zip(batch, outcomes, strict=True):
        assert not isinstance(outcome, Confirmed) or stored[outcome] == outgoing.event_id


@pytest.mark.matrix("each_case_and_database")
@on("postgres", "mysql")
def test_the_partitions_of_a_batch_are_locked_before_their_offsets_are_used(topics: Topics) -> None:
    topics.append([NewRecord("orders", "a", {}, b"")])
    select_unlocked = "SELECT id FROM pillarbox_broker_partition FOR SHARE SKIP LOCKED"

    with topics.database.engine.connect() as connection:
        locked = {partition_id for _, partition_id, _ in lock_partitions(connection, "orders", [3, 5])}
        unlocked = {partition_id for (partition_id,) in topics.database.query(select_unlocked)}

    assert len(locked) == 2
    assert unlocked
    assert not locked & unlocked


@on("postgres")
@pytest.mark.parametrize("append_records", [append, append_in_one_statement])
def test_a_batch_waits_for_an_uncommitted_one_and_takes_the_following_offsets(
    topics: Topics, database_url: str, append_records: Append
) -> None:
    waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    records = [NewRecord(topic, "a", {}, b"") for topic in ("orders", "refunds")]
    topics.append(records)
    engine = create_engine(database_url, poolclass=NullPool)

    with engine.connect() as later, ThreadPoolExecutor(1) as threads, engine.connect() as slow:
        append(slow, records[1:])
        positions = threads.submit(append_records, later, records)
        wait_until(lambda: positions.done() or topics.database.query(waiting))
        slow.commit()

        assert [offset for _, offset in positions.result()] == [1, 2]


@on("postgres")
@pytest.mark.parametrize("append_records", [append, append_in_one_statement])
def test_the_commit_is_synchronous_and_a_stricter_setting_is_kept(topics: Topics, append_records: Append) -> None:
    records = [NewRecord("orders", "a", {}, b"")]
    topics.append(records)

    for configured, expected in (("off", "local"), ("remote_apply", "remote_apply")):
        with topics.database.engine.begin() as connection:
            connection.exec_driver_sql(f"SET LOCAL synchronous_commit = {configured}")
            append_records(connection, records)
            assert query(connection, "SHOW synchronous_commit") == [(expected,)]


@pytest.mark.parametrize("restarts", [False, True])
def test_the_loss_of_one_message_is_reported_before_new_messages_hide_it(
    tmp_path: Path, sqlite_url: str, caplog: pytest.LogCaptureFixture, restarts: bool
) -> None:
    install(sqlite_url, ["outbox"])
    url = f"database+sqlite:///{tmp_path}/events.db"
    with closing(DatabasePublisher(url)) as first, closing(DatabasePublisher(url)) as second, Topics(url) as topics:
        for publisher in (first, second):
            publisher.detect_restores(OutboxDatabase(sqlite_url, ""), "relay")
        topics.append([NewRecord("refunds", "a", {}, b"")])
        first.publish(mixed_batch("orders"))
        topics.database.execute("UPDATE pillarbox_broker_partition SET next_offset = 0 WHERE topic = 'refunds'")

        if restarts:
            second.open()
        else:
            first.publish(mixed_batch("orders"))

    assert "has lost at least 1 message" in caplog.text


@on("sqlite")
def test_the_topic_reader_starts_at_the_first_message_that_is_not_older_than_the_time(
    topics: Topics, publisher: DatabasePublisher
) -> None:
    """Pruning keeps the inbox records while this search shows that a topic has old messages."""
    publisher.publish([message(Topic("orders"), key="a") for _ in range(4)])
    times = [datetime(2020, 1, day, tzinfo=UTC) for day in range(1, 10)]
    sql = "UPDATE pillarbox_broker_message SET published_at = ? WHERE message_offset = ?"
    for offset, published_at in enumerate(times[1::2]):
        topics.database.execute(sql, topics.database.dialect.timestamp_parameter(published_at), offset)

    starts = [topics.offsets("orders", since)[hash_of("a") % PARTITIONS].start for since in times]

    assert starts == [0, 0, 1, 1, 2, 2, 3, 3, 4]


@on("sqlite")
def test_the_topic_reader_returns_exactly_the_requested_offsets_of_one_topic(
    topics: Topics, publisher: DatabasePublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topics_module, "_PAGE_SIZE", 2)
    batch = [message(Topic(topic), key=key) for _ in range(5) for topic in ("orders", "refunds") for key in "ab"]
    outcomes = publisher.publish(batch)
    wanted = {hash_of("a") % PARTITIONS: range(1, 4), hash_of("b") % PARTITIONS: range(5)}

    found = [record for page in topics.read("orders", wanted) for record in page]

    expected = [
        (outgoing.event_id, *outcome)
        for outgoing, outcome in zip(batch, outcomes, strict=True)
        if outgoing.destination == "orders" and outcome.offset in wanted[outcome.partition]
    ]
    assert sorted(record[:3] for record in found) == sorted(expected)
