"""External effects: stored results, effects in doubt, compensation of earlier steps, and manual resolution."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, text
from sqlalchemy.orm import Session

from pillarbox import Event, Inbox, Outbox, sqlite_engine
from pillarbox.db import clock
from pillarbox.effects import SAME_KEY, Effects, Lookup
from pillarbox.effects.calls import idempotency_key
from pillarbox.effects.sql import records as effects_sql
from pillarbox.effects.sql.records import delete_expired_effects
from pillarbox.errors import (
    ConfigError,
    EffectInDoubtError,
    EffectNotDoneError,
    EffectNotFoundError,
    EffectRefusedError,
    InvalidEventError,
    SerializationError,
)
from pillarbox.ops.repair.effects import Decision, in_doubt, read_details, resolve
from pillarbox.support import faultpoints
from tests.support.outbox.shop import Order, count_events, count_orders, on_drivers, unique_order_name
from tests.support.servers.payment_server import Bank, payment_server

on_all_databases = on_drivers(
    "sqlite-pysqlite", "postgres-psycopg", "mysql-pymysql", "mysql57-pymysql", "mariadb-pymysql", "mariadb102-pymysql"
)
on_postgres_and_mysql = on_drivers("postgres-psycopg", "mysql-pymysql")


class SimulatedCrash(BaseException):
    """Simulates a killed process at a fault point."""


@pytest.fixture(scope="module")
def bank() -> Iterator[Bank]:
    with payment_server(idempotent=True) as server:
        yield server


@pytest.fixture
def effects(engine: Engine) -> Effects:
    return Effects("billing", engine)


@pytest.fixture
def crash_at() -> Iterator[Callable[..., None]]:
    """Yield `crash_at(point, occurrence=1)`, which raises `SimulatedCrash` the nth time the point is reached."""

    def attach(point: str, occurrence: int = 1) -> None:
        remaining = [occurrence]

        def hook(reached: str) -> None:
            if reached == point:
                remaining[0] -= 1
                if not remaining[0]:
                    raise SimulatedCrash

        faultpoints.attach(hook)

    yield attach
    faultpoints.attach(None)


class Provider:
    """A fake provider that records each idempotency key and returns or raises the given outcomes in turn."""

    def __init__(self, *outcomes: Any) -> None:
        self.keys: list[str] = []
        self._outcomes = list(outcomes)

    def __call__(self, key: str) -> Any:
        self.keys.append(key)
        outcome = self._outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


@on_all_databases
def test_stored_result_is_returned_without_calling_the_provider_again(effects: Effects, engine: Engine) -> None:
    event, provider = unique_order_name(), Provider({"id": 7, "lines": ["ä", None]})
    first = effects.call(event, "charge", provider)
    assert effects.call(event, "charge", provider) == first == {"id": 7, "lines": ["ä", None]}
    assert provider.keys == [idempotency_key("billing", event, "charge")]
    assert effects.call(event, "notify", Provider(None)) is None
    assert Effects("mail", engine).call(event, "charge", Provider("another consumer")) == "another consumer"


@on_all_databases
def test_ambiguous_error_leaves_the_effect_in_doubt(effects: Effects) -> None:
    event = unique_order_name()
    provider = Provider(TimeoutError("no answer"), {"id": 8})
    with pytest.raises(TimeoutError):
        effects.call(event, "charge", provider)
    with pytest.raises(EffectInDoubtError, match=r"\(TimeoutError: no answer\).*effects resolve \S+ --not-done"):
        effects.call(event, "charge", provider)
    with pytest.raises(EffectInDoubtError, match="counts as not done after 60 s"):
        effects.call(event, "charge", provider, in_doubt=Lookup(lambda key: None, wait=60.0))
    assert len(provider.keys) == 1
    assert effects.call(event, "charge", provider, in_doubt=SAME_KEY) == {"id": 8}
    assert provider.keys == [idempotency_key("billing", event, "charge")] * 2


@on_drivers("sqlite-pysqlite", "postgres-psycopg", "mysql-pymysql")
def test_an_effect_in_doubt_does_not_wait_for_a_clock_that_was_set_back(effects: Effects, engine: Engine) -> None:
    event, provider = unique_order_name(), Provider(TimeoutError("no answer"), {"id": 8})
    with pytest.raises(TimeoutError):
        effects.call(event, "charge", provider)
    with engine.begin() as connection:
        started_at = clock.after(connection, "3600")
        connection.execute(
            text(f"UPDATE pillarbox_inbox_effect SET started_at = {started_at} WHERE event_id = '{event}'")
        )
        assert event in [effect.event_id for effect in effects_sql.in_doubt(connection, limit=1_000)]
    with pytest.raises(EffectInDoubtError, match=r"started 0\.0 s ago"):
        effects.call(event, "charge", provider, in_doubt=Lookup(lambda key: None, wait=60.0))
    with engine.connect() as connection:
        record = effects_sql.find_effect(connection, idempotency_key("billing", event, "charge"))
    assert record is not None
    assert record.age > -clock.TOLERANCE


@on_all_databases
def test_lookup_returns_the_existing_result_or_allows_another_call(effects: Effects) -> None:
    for existing in ({"id": 9}, None):
        event, provider = unique_order_name(), Provider(TimeoutError("no answer"), {"id": 10})
        with pytest.raises(TimeoutError):
            effects.call(event, "charge", provider)
        lookup = Lookup(lambda key, existing=existing: existing, wait=0.0)  # type: ignore[misc]
        assert effects.call(event, "charge", provider, in_doubt=lookup) == (existing or {"id": 10})
        assert len(provider.keys) == (1 if existing else 2)
        assert effects.call(event, "charge", provider) == (existing or {"id": 10})


@on_all_databases
def test_effect_that_was_not_done_is_retried_and_refused_after_max_attempts(effects: Effects) -> None:
    event = unique_order_name()
    provider = Provider(ConnectionRefusedError("down"), EffectNotDoneError("busy"), EffectNotDoneError("busy"))
    with pytest.raises(ConnectionRefusedError):
        effects.call(event, "charge", provider, not_done=(ConnectionRefusedError,), max_attempts=3)
    with pytest.raises(EffectNotDoneError):
        effects.call(event, "charge", provider, max_attempts=3)
    for _ in range(2):
        with pytest.raises(EffectRefusedError, match="not done in 3 attempts: EffectNotDoneError"):
            effects.call(event, "charge", provider, max_attempts=3)
    assert len(provider.keys) == 3


@on_all_databases
def test_refusal_is_stored(effects: Effects) -> None:
    event, provider = unique_order_name(), Provider(EffectRefusedError("card declined"))
    for _ in range(2):
        with pytest.raises(EffectRefusedError, match="card declined"):
            effects.call(event, "charge", provider)
    assert len(provider.keys) == 1


def test_result_that_cannot_be_serialized_leaves_the_effect_in_doubt(engine: Engine) -> None:
    effects, event = Effects("billing", engine), unique_order_name()
    with pytest.raises(SerializationError):
        effects.call(event, "charge", Provider(object()))
    with pytest.raises(EffectInDoubtError):
        effects.call(event, "charge", Provider({"id": 1}))


@pytest.mark.parametrize("step", ["", ":undo charge", "x" * 91, "a\0"])
def test_invalid_step_name_and_negative_lookup_wait_are_rejected(step: str) -> None:
    with pytest.raises(InvalidEventError):
        Effects("billing", "sqlite:///nowhere.db").call("e", step, print)
    with pytest.raises(ConfigError):
        Lookup(lambda key: None, wait=-1)


# Steps and compensation


def ship(key: str) -> Any:
    raise EffectRefusedError("no such address")


@on_postgres_and_mysql
@pytest.mark.parametrize("crash_point", [None, "effect.before-start", "effect.started", "effect.called", "effect.done"])
@pytest.mark.parametrize("during", ["ship", "undo"])
def test_earlier_steps_are_undone_once_after_a_refusal_despite_a_crash_at_any_point(
    engine: Engine, bank: Bank, crash_at: Callable[..., None], crash_point: str | None, during: str
) -> None:
    effects, event = Effects("billing", engine), unique_order_name()
    if crash_point is not None:  # The charge reaches each fault point once. A refused step does not reach the last two.
        occurrence = 2 if during == "ship" or crash_point in ("effect.called", "effect.done") else 3
        crash_at(crash_point, occurrence)

    def handle() -> None:
        with effects.steps(event) as steps:
            charge = steps.call(
                "charge",
                lambda key: bank.charge(f"{event} {engine.name}{crash_point}{during}", key),
                undo=lambda key, answer: bank.refund(answer["id"], key),
                in_doubt=SAME_KEY,
            )
            assert charge["amount"] == 17
            steps.call("ship", ship, in_doubt=SAME_KEY)

    if crash_point is not None:
        with pytest.raises(SimulatedCrash):
            handle()
        faultpoints.attach(None)
    for _ in range(2):
        with pytest.raises(EffectRefusedError, match="no such address"):
            handle()
    (charge,) = bank.charges(f"{event} {engine.name}{crash_point}{during}")
    assert len(bank.refunds(charge["id"])) == 1


@on_all_databases
def test_completed_steps_are_undone_in_reverse_order(effects: Effects) -> None:
    event, undone = unique_order_name(), list[tuple[str, Any]]()

    def handle() -> None:
        with effects.steps(event) as steps:
            for name in ("reserve", "charge", "notify"):
                steps.call(name, lambda key, n=name: n, undo=lambda key, answer: undone.append((answer, key)))  # type: ignore[misc]
            steps.call("print", lambda key: "cannot be undone")
            raise EffectRefusedError("sold out")  # raised by the handler, not by a step

    with pytest.raises(EffectRefusedError, match="sold out"):
        handle()
    assert [answer for answer, _ in undone] == ["notify", "charge", "reserve"]
    assert len({key for _, key in undone}) == 3


@on_all_databases
def test_refused_sequence_is_not_restarted_when_the_cause_is_gone(
    effects: Effects, crash_at: Callable[..., None]
) -> None:
    """The item is back in stock at the second delivery, but the charge has already been refunded."""
    event, undone, sold_out = unique_order_name(), list[Any](), [True]

    def handle() -> None:
        with effects.steps(event) as steps:
            steps.call("charge", lambda key: "charged", undo=lambda key, answer: undone.append(answer))
            if sold_out[0]:
                raise EffectRefusedError("sold out")
            steps.call("ship", lambda key: pytest.fail("a refunded order must not be shipped"))

    crash_at("effect.done", 2)
    with pytest.raises(SimulatedCrash):
        handle()
    faultpoints.attach(None)
    sold_out[0] = False
    with pytest.raises(EffectRefusedError, match="sold out"):
        handle()
    assert undone == ["charged"]


@on_all_databases
def test_failed_undo_is_retried_and_refused_undo_needs_manual_resolution(effects: Effects) -> None:
    event, outcomes = unique_order_name(), [EffectNotDoneError("busy"), EffectRefusedError("too late to refund")]

    def undo(key: str, answer: Any) -> None:
        raise outcomes.pop(0)

    def handle() -> None:
        with effects.steps(event) as steps:
            steps.call("charge", lambda key: "charged", undo=undo)
            steps.call("ship", ship)

    with pytest.raises(EffectNotDoneError):
        handle()
    with pytest.raises(RuntimeError, match="too late to refund"):
        handle()
    for _ in range(2):
        with pytest.raises(EffectInDoubtError, match=":undo charge"):
            handle()


@on_all_databases
def test_nothing_is_undone_after_an_error_a_doubt_or_a_normal_exit(effects: Effects) -> None:
    event, undone = unique_order_name(), list[Any]()
    provider = Provider(TimeoutError(), "shipped")

    def handle() -> None:
        with effects.steps(event) as steps:
            steps.call("charge", lambda key: "charged", undo=lambda key, answer: undone.append(answer))
            steps.call("ship", provider)

    for error in (TimeoutError, EffectInDoubtError):
        with pytest.raises(error):
            handle()
    with effects.steps(unique_order_name()) as steps:
        steps.call("charge", lambda key: "charged", undo=lambda key, answer: undone.append(answer))
    assert undone == []


# Chained outboxes, manual resolution and pruning


@on_postgres_and_mysql
def test_event_added_by_a_handler_commits_once_with_the_inbox_record(engine: Engine) -> None:
    """A handler can add a follow-up event to an outbox in its own transaction."""
    inbox, outbox, name = Inbox("billing", engine), Outbox(bind=engine), unique_order_name()

    def handle(*, fails: bool) -> None:
        with Session(engine) as session, session.begin():
            if inbox.once(session, name):
                session.add(Order(name=name))
                session.flush()
                outbox.add(session, Event({"n": 1}, type="order.paid", aggregate=("order", name)), to="paid")
                if fails:
                    raise RuntimeError("after the event")

    with pytest.raises(RuntimeError):
        handle(fails=True)
    assert (count_events(engine, name), count_orders(engine, name)) == (0, 0)
    for _ in range(3):
        handle(fails=False)
    assert (count_events(engine, name), count_orders(engine, name)) == (1, 1)


@on_all_databases
def test_effects_in_doubt_are_listed_and_every_resolution_is_recorded(engine: Engine) -> None:
    """The list omits results and error messages, because they may contain personal data."""
    effects, event = Effects("billing", engine), unique_order_name()
    effect_id = idempotency_key("billing", event, "charge")
    with pytest.raises(TimeoutError):
        effects.call(event, "charge", Provider(TimeoutError("charging anna@example.org")))
    with engine.connect() as connection:
        (listed,) = [
            effect for effect in in_doubt(connection, consumer="billing", limit=10_000) if effect.event_id == event
        ]
        assert (listed.id, listed.step, listed.state, listed.attempts) == (effect_id, "charge", "unknown", 1)
        assert "anna" not in str(listed)
        assert not [effect for effect in in_doubt(connection, older_than=3_600) if effect.event_id == event]
        assert not in_doubt(connection, consumer="nobody")
        assert "anna" in str(read_details(connection, effect_id).error)
    with engine.begin() as connection:
        resolve(connection, effect_id, Decision("not_done", "anna", "the provider has no such charge"))
    with pytest.raises(TimeoutError):
        effects.call(event, "charge", Provider(TimeoutError()))
    with engine.begin() as connection:
        resolve(connection, effect_id, Decision("done", "bert", "found it", '{"id": 11}'))
        with pytest.raises(EffectNotFoundError, match="not in doubt: its state is done"):
            resolve(connection, effect_id, Decision("refused", "carl", "no"))
        effect_details = read_details(connection, effect_id)
    assert [
        (resolution.resolved_by, resolution.previous_state, resolution.verdict)
        for resolution in effect_details.resolutions
    ] == [
        ("anna", "unknown", "not_done"),
        ("bert", "unknown", "done"),
    ]
    assert effects.call(event, "charge", Provider()) == {"id": 11}


@on_all_databases
def test_resolving_a_started_effect_requires_force(engine: Engine, crash_at: Callable[..., None]) -> None:
    effects, event = Effects("billing", engine), unique_order_name()
    effect_id = idempotency_key("billing", event, "charge")
    crash_at("effect.started")
    with pytest.raises(SimulatedCrash):
        effects.call(event, "charge", Provider())
    with engine.begin() as connection:
        with pytest.raises(EffectNotFoundError, match="--force"):
            resolve(connection, effect_id, Decision("refused", "anna", "sold out"))
        resolve(connection, effect_id, Decision("refused", "anna", "sold out"), force=True)
        with pytest.raises(EffectNotFoundError):
            read_details(connection, "nothing")
    with pytest.raises(EffectRefusedError, match="sold out"):
        effects.call(event, "charge", Provider())
    for bad in ({"by": ""}, {"reason": ""}):
        with pytest.raises(ConfigError):
            Decision("refused", **{"by": "anna", "reason": "because"} | bad)
    with pytest.raises(InvalidEventError):
        Decision("done", "anna", "because", "no json")


@on_all_databases
def test_expired_effects_are_deleted_unless_they_are_in_doubt(engine: Engine) -> None:
    effects, done, doubtful = Effects("billing", engine), unique_order_name(), unique_order_name()
    effects.call(done, "charge", Provider("ok"))
    with pytest.raises(TimeoutError):
        effects.call(doubtful, "charge", Provider(TimeoutError()))
    with engine.begin() as connection:
        assert delete_expired_effects(connection, keep=3_600, limit=10_000) == 0
        ids = [idempotency_key("billing", event_id, "charge") for event_id in (done, doubtful)]
        for effect_id in ids:
            sql = text("UPDATE pillarbox_inbox_effect SET started_at = '2020-01-01 00:00:00' WHERE effect_id = :id")
            connection.execute(sql, {"id": effect_id})
        assert delete_expired_effects(connection, keep=3_600, limit=10_000) == 1
        assert read_details(connection, ids[1]).effect.state == "unknown"
        with pytest.raises(EffectNotFoundError):
            read_details(connection, ids[0])


def test_sqlite_database_locked_by_the_handler_is_rejected_with_advice(shops: Any) -> None:
    engine = sqlite_engine(shops.url("sqlite") + "?timeout=0.05")
    with Session(engine) as session, session.begin():
        assert Inbox("billing").once(session, unique_order_name())
        with pytest.raises(ConfigError, match="one writer"):
            Effects("billing", engine).call(unique_order_name(), "charge", Provider("ok"))
    engine.dispose()
