"""The Python API changes exactly the dead letters that it is given, and shares its audit log with the command."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy import Engine, text

from pillarbox import (
    Event,
    FailurePolicy,
    Pillarbox,
    Received,
    RelaySettings,
    RetryPolicy,
    dead_letters_for,
    relay_for,
)
from pillarbox.brokers import Rejected
from pillarbox.errors import ConfigError, DatabaseError, OperationError
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.consumer.deployments import make_engine
from tests.support.outbox.shop import open_engine

pytestmark = pytest.mark.matrix("each_case")

PREFIX = "shop_"
AUDIT: dict[str, Any] = {"by": "ann", "reason": "fixed"}


class Shop:
    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.app = Pillarbox(engine, broker="database", table_prefix=PREFIX)
        self.app.install()
        self.dead_letters = self.app.dead_letters()

    def add(self, *keys: str, to: Any = "orders") -> list[str]:
        events = [Event({"n": n}, type="placed", key=key, headers={"tenant": "acme"}) for n, key in enumerate(keys)]
        with self.engine.begin() as connection:
            return [str(queued.id) for queued in self.app.add_all(connection, events, to=to)]

    def publish(self, broker: Any) -> None:
        settings = RelaySettings(retry=RetryPolicy(max_attempts=1))
        relay_for(self.engine, broker, settings, table_prefix=PREFIX).run(until_empty=True)

    def reject_all(self) -> None:
        self.publish(MemoryPublisher(lambda _: Rejected("too large")))

    def execute(self, sql: str) -> None:
        with self.engine.begin() as connection:
            connection.execute(text(sql))


@pytest.fixture
def shop(database_url: str) -> Iterator[Shop]:
    engine = open_engine(database_url)
    yield Shop(engine)
    engine.dispose()


def test_each_destination_of_the_relay_is_repaired_separately(shop: Shop) -> None:
    (event_id,) = shop.add("a", to=["eu", "us"])
    shop.reject_all()
    europe, america = shop.dead_letters.find(event_id)
    assert (europe.consumer, europe.key, europe.error, europe.attempts) == (None, "a", "retryable: too large", 1)
    details = shop.dead_letters.show(europe)
    assert (details.payload, details.headers["tenant"], details.history) == (b'{"n":0}', "acme", [])

    assert shop.dead_letters.replay(america, **AUDIT) == 1
    assert shop.dead_letters.list() == [europe]
    assert shop.dead_letters.show(europe).history == []
    assert shop.dead_letters.discard(europe, **AUDIT) == 1
    assert shop.dead_letters.discard(america, **AUDIT) == 0, "it now waits to be published"
    shop.publish(broker := MemoryPublisher())
    assert [(message.event_id, message.destination) for message in broker.arrived] == [(event_id, "us")]


def test_an_event_that_is_still_retried_is_neither_listed_nor_changed(shop: Shop) -> None:
    (event_id,) = shop.add("a")
    shop.reject_all()
    (letter,) = shop.dead_letters.list()
    shop.execute(f"UPDATE pillarbox_{PREFIX}parked SET state = 'RETRY'")
    assert shop.dead_letters.list() == shop.dead_letters.find(event_id) == []
    assert shop.dead_letters.discard(letter, **AUDIT) == shop.dead_letters.replay(letter, **AUDIT) == 0


def test_each_consumer_is_repaired_separately_and_in_order(shop: Shop) -> None:
    first, second = shop.add("a", "a")
    shop.publish("database")
    broken, handled = {first}, list[str]()

    def handle(event: Received) -> None:
        if event.id in broken:
            raise KeyError("sku")
        handled.append(event.id)

    for name, attempts in (("mail", 1), ("retrying", 2), ("stock", 1)):
        policy = FailurePolicy(retry=RetryPolicy(max_attempts=attempts, base=3600, cap=3600, jitter=False))
        consumer = shop.app.consumer(name, sources=["orders"], failures=policy)
        consumer.on("placed", atomic=True)(handle)
        with consumer.start() as running:
            running.wait_until(lambda: running.stats.acknowledged == 2, 60)
    mail, stock = shop.dead_letters.list()
    assert shop.dead_letters.find(first) == [mail, stock]
    assert shop.dead_letters.find(first, consumer="stock") == shop.dead_letters.list(consumer="stock") == [stock]
    assert stock.error_at > datetime.now(UTC) - timedelta(hours=1)
    details = shop.dead_letters.show(stock)
    assert (details.payload, details.headers["tenant"]) == (b'{"n":0}', "acme")
    assert 'raise KeyError("sku")' in details.traceback

    broken.clear()
    assert shop.dead_letters.discard(mail, **AUDIT) == shop.dead_letters.replay(stock, **AUDIT) == 1
    for name, expected in (("mail", [second]), ("stock", [first, second])):
        handled.clear()
        with shop.app.consumers[name].start() as running:
            running.wait_until(lambda: second in handled, 60)
        assert handled == expected
    with shop.engine.connect() as connection:
        audit = connection.execute(text("SELECT consumer, action, acted_by, reason FROM pillarbox_inbox_repair")).all()
    assert sorted(audit) == [("mail", "discard", "ann", "fixed"), ("stock", "replay", "ann", "fixed")]
    with pytest.raises(OperationError, match="PB-050"):
        shop.dead_letters.show(stock)


def test_the_command_shares_the_audit_log_and_a_stale_dead_letter_is_left_out(
    shop: Shop, database_url: str, inline: Inline
) -> None:
    (event_id,) = shop.add("a")
    shop.reject_all()
    stale = shop.dead_letters.list()
    options = ["--database", database_url, "--table-prefix", PREFIX, "--by", "bob", "--reason", "again"]
    assert inline.run("failures", "replay", event_id, *options).code == 0
    shop.reject_all()
    assert shop.dead_letters.discard(stale, **AUDIT) == 0

    assert shop.dead_letters.replay(shop.dead_letters.list(), **AUDIT) == 1
    shop.reject_all()
    (letter,) = shop.dead_letters.list()
    history = [(record.action, record.by, record.reason) for record in shop.dead_letters.show(letter).history]
    assert (letter.replays, history) == (2, [("replay", "bob", "again"), ("replay", "ann", "fixed")])


@pytest.mark.long
def test_many_dead_letters_are_filtered_paged_and_replayed(shop: Shop, database_url: str) -> None:
    event_ids = shop.add(*map(str, range(600)))
    shop.reject_all()
    database = database_url if shop.engine.name == "sqlite" else make_engine(database_url, is_async=True)
    dead_letters = dead_letters_for(database, table_prefix=PREFIX)
    assert [letter.event_id for letter in dead_letters.list(offset=450)] == event_ids[450:550]
    filters: dict[str, Any] = {"key": "7", "event_type": "placed", "destination": "orders", "error": "large"}
    assert [letter.event_id for letter in dead_letters.list(**filters)] == [event_ids[7]]
    for name in filters:
        assert dead_letters.list(**filters | {name: "other"}) == []
    assert dead_letters.discard([], **AUDIT) == 0
    assert dead_letters.replay(iter(dead_letters.list(limit=1000)), rate=0, **AUDIT) == 600


def test_an_old_event_is_replayed_only_on_request(shop: Shop) -> None:
    shop.add("a")
    shop.reject_all()
    shop.execute("UPDATE pillarbox_shop_event SET recorded_at = '2020-01-01 00:00:00.000000'")
    letters = shop.dead_letters.list()
    with pytest.raises(ConfigError, match="allow_old=True"):
        shop.dead_letters.replay(letters, **AUDIT)
    assert shop.dead_letters.replay(letters, allow_old=True, **AUDIT) == 1


def test_a_damaged_event_can_be_shown_and_a_deleted_one_discarded(shop: Shop) -> None:
    shop.add("a")
    shop.reject_all()
    shop.execute("UPDATE pillarbox_shop_event SET headers = '[]'")
    assert shop.dead_letters.show(shop.dead_letters.list()[0]).payload == b'{"n":0}'
    shop.execute("DELETE FROM pillarbox_shop_event")
    letters = shop.dead_letters.list()
    assert (shop.dead_letters.replay(letters, **AUDIT), shop.dead_letters.discard(letters, **AUDIT)) == (0, 1)


def test_mistakes_are_reported_and_change_nothing(shop: Shop) -> None:
    event_ids: Any = shop.add("a")
    shop.reject_all()
    letters = shop.dead_letters.list()
    with pytest.raises(ConfigError, match="Expected a DeadLetter, got str"):
        shop.dead_letters.discard([*letters, *event_ids], **AUDIT)
    with pytest.raises(ConfigError, match="operator's name"):
        shop.dead_letters.discard(letters, by="", reason="fixed")
    wrong_types: dict[str, Any] = {"key": 7, "event_type": Event, "destination": ["orders"], "error": KeyError}
    for name, value in wrong_types.items():
        with pytest.raises(ConfigError, match=f"`{name}` must be a string"):
            shop.dead_letters.list(**{name: value})
    for change in (shop.dead_letters.replay, shop.dead_letters.discard):
        for name in AUDIT:
            with pytest.raises(ConfigError, match=f"`{name}` must be a string"):
                change(letters, **AUDIT | {name: None})
    with pytest.raises(ConfigError, match="rate"):
        shop.dead_letters.replay(letters, rate=-1, **AUDIT)
    with pytest.raises(ConfigError, match="NUL"):
        shop.dead_letters.find("order\0")
    with pytest.raises(ConfigError, match="limit=0"):
        shop.dead_letters.list(limit=0)
    with pytest.raises(OperationError, match="no consumer 'stok'"):
        shop.dead_letters.list(consumer="stok")
    for wrong_prefix in ("", "shoq_"):
        with pytest.raises(DatabaseError, match="PB-006"):
            dead_letters_for(shop.engine, table_prefix=wrong_prefix).list()
    assert shop.dead_letters.list() == letters
