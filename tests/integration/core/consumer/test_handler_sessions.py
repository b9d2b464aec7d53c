"""Code that was written for a request's session works in a handler, or fails loudly."""

import asyncio
from collections.abc import Callable
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any
from unittest.mock import patch

import pytest
import sqlmodel
from sqlalchemy import Connection, Engine, MetaData, NullPool, create_engine, func, select, text, update
from sqlalchemy.event import listen, listens_for, remove
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker, with_loader_criteria

from pillarbox import Consumer, Event, Inbox, Outbox, Pillarbox, PillarboxError, Received, after_commit
from pillarbox.core.consumer.transactions.handler_sessions import HandlerSessions
from pillarbox.core.inbox.once import OnceHandler
from pillarbox.db.schema import outbox_event
from pillarbox.testing import OutboxRecorder
from pillarbox_lab.conformance.consumer_harness import Thing, effect, write_effect
from services.access import unique
from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service
from tests.support.consumer.notes import SYNC_DRIVERS, Note, on_async_drivers, on_main_drivers, on_sync_drivers, save

driver, database, service = any_driver.driver, any_driver.database, any_driver.service


class Reading(sqlmodel.SQLModel, table=True):
    metadata = MetaData()

    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    n: int


def count_events(database: Engine, topic: str) -> int:
    with database.connect() as connection:
        return connection.execute(select(func.count()).where(outbox_event.c.destination == topic)).scalar_one()


# Handlers that take only a connection


@on_main_drivers
@pytest.mark.parametrize("user", ["nothing", "middleware", "class", "listener"])
def test_handler_with_a_connection_gets_a_session_only_if_something_uses_one(service: Service, user: str) -> None:
    class OwnSession(Session): ...

    def handle(event: Received[Thing], connection: Connection) -> None:
        connection.execute(effect.insert().values(event_id=event.id, note=""))
        if event.attempt == 1:
            connection.commit()
            raise TimeoutError("after the commit")

    async def handle_async(event: Received[Thing], connection: AsyncConnection) -> None:
        await connection.run_sync(lambda sync: handle(event, sync))

    def note_begin(session: Session, _transaction: Any, connection: Connection) -> None:
        if session.bind is connection:
            begun.append(session)

    begun = list[Session]()
    options = {"class_" if isinstance(service.engine, Engine) else "sync_session_class": OwnSession}
    create_factory: Any = sessionmaker if isinstance(service.engine, Engine) else async_sessionmaker
    consumer = service.harness.consumer(database=create_factory(service.engine, **(options if user == "class" else {})))
    consumer.on("thing.happened")(handle_async if consumer.asynchronous else handle)
    if user == "middleware":
        consumer.add_middleware(lambda call: nullcontext())

    with patch.object(HandlerSessions, "create", autospec=True, side_effect=HandlerSessions.create) as create:
        if user == "listener":
            listen(Session, "after_begin", note_begin)
        try:
            service.consume(consumer, 2)
        finally:
            if user == "listener":
                remove(Session, "after_begin", note_begin)

    assert len(service.harness.notes()) == 2
    assert create.call_count == (0 if user == "nothing" else 4)
    assert len(begun) == (4 if user == "listener" else 0)


# commit()


@pytest.mark.matrix("once")
@on_main_drivers
def test_commits_and_later_changes_take_effect_once_after_the_handler(service: Service, database: Engine) -> None:
    topic, visible = unique("follow-ups"), list[str]()

    def work(session: Session, event: Received[Thing]) -> None:
        row = save(session, "saved")
        visible.extend(service.harness.notes())
        Outbox().add(session, Event({"id": row.seq}, type="note.saved"), to=topic)
        row.note = "changed"
        if event.attempt == 1:
            raise TimeoutError("after the commit")

    service.consume(service.consumer(work, database=service.engine), 10)
    assert (service.harness.notes(), count_events(database, topic)) == (["changed"] * 10, 10)
    assert "saved" not in visible


def commit_in_a_savepoint(session: Session) -> None:
    session.begin_nested()
    session.commit()
    assert not session.in_nested_transaction()


COMMITS: dict[str, Callable[[Any], object]] = {
    "class": Session.commit,
    "transaction": lambda session: session.get_transaction().commit(),
    "connection": lambda session: session.connection().commit(),
    "savepoint": commit_in_a_savepoint,
}


@on_main_drivers
@pytest.mark.parametrize("commit", COMMITS)
def test_other_ways_to_commit_are_deferred_too(service: Service, commit: str) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id, str(event.attempt))
        COMMITS[commit](session)
        assert event.attempt == 2

    service.consume(service.consumer(work))
    assert service.harness.notes() == ["2"]


@on_async_drivers
def test_async_session_and_connection_can_commit(service: Service) -> None:
    consumer = service.harness.consumer(database=service.sessions)

    @consumer.on("thing.happened")
    async def first(event: Received[Thing], session: AsyncSession) -> None:
        session.add(Note(event_id="", note="session"))
        await session.commit()

    @consumer.on("thing.happened")
    async def second(event: Received[Thing], connection: AsyncConnection) -> None:
        await connection.execute(effect.insert().values(event_id="", note="connection"))
        await connection.commit()
        assert event.attempt == 2

    service.consume(consumer)
    assert service.harness.notes() == ["session", "connection"]


@on_main_drivers
@pytest.mark.parametrize("expires", [True, False])
def test_commit_expires_objects_as_the_session_is_configured(service: Service, expires: bool) -> None:
    service.sessions.configure(expire_on_commit=expires)
    seen = []

    def work(session: Session, event: Received[Thing]) -> None:
        row = save(session, "old")
        session.execute(update(effect).values(note="new"))
        session.commit()
        seen.append(row.note)

    service.consume(service.consumer(work))
    assert seen == ["new" if expires else "old"]


def roll_back_and_begin(session: Session) -> None:
    session.rollback()
    with session.begin():
        write_effect(session, "", "in a new transaction")


def close_and_save(session: Session) -> None:
    session.close()
    save(session, "in a new transaction")


REFUSED: dict[str, Callable[[Any], object]] = {
    "rollback": roll_back_and_begin,
    "close": close_and_save,
    "begin in a savepoint": lambda session: (session.begin_nested(), session.begin()),
    "begin on the connection": lambda session: session.connection().begin(),
    "rollback on the connection": lambda session: session.connection().rollback(),
    "real commit": lambda session: session.connection().get_transaction().commit(),
    "commit in a savepoint": lambda session: session.connection().begin_nested().connection.commit(),
    "session's commit in that savepoint": lambda session: (session.connection().begin_nested(), session.commit()),
    "statement": lambda session: session.execute(text("COMMIT")),
}


@on_main_drivers
@pytest.mark.parametrize("call", REFUSED)
def test_refused_call_fails_the_attempt_even_if_the_handler_catches_the_error(service: Service, call: str) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id)
        with suppress(Exception):
            REFUSED[call](session)

    (dead,) = service.harness.dead_letters(service.consume(service.consumer(work)))
    assert ("PB-043" in dead.error, service.harness.notes()) == (True, [])


@on_sync_drivers
@pytest.mark.parametrize("call", REFUSED)
def test_once_refuses_the_same_calls_and_defers_a_commit(service: Service, call: str) -> None:
    handler = OnceHandler(Inbox(unique("tasks")), save)

    def run_task(last_step: Callable[[Session], object]) -> None:
        with service.sessions() as session, handler.transaction(session, ["t-1"]):
            save(session, "saved")
            write_effect(session, "", "written")
            last_step(session)

    with pytest.raises(PillarboxError, match="PB-043"):
        run_task(REFUSED[call])
    assert service.harness.notes() == []
    run_task(Session.commit)
    assert service.harness.notes() == ["saved", "written"]


@on_sync_drivers
def test_handler_that_rolls_back_and_raises_keeps_its_own_error(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id)
        session.rollback()
        raise LookupError("no such order")

    (dead,) = service.harness.dead_letters(service.consume(service.consumer(work)))
    assert dead.error == "LookupError: no such order"


@on_sync_drivers
def test_use_after_a_rollback_is_reported_although_the_handler_wraps_the_error(service: Service) -> None:
    def work(session: Session, event: Received[Thing]) -> None:
        write_effect(session, event.id)
        session.rollback()
        try:
            write_effect(session, event.id)
        except InvalidRequestError as error:
            raise LookupError("the storage has failed") from error

    (dead,) = service.harness.dead_letters(service.consume(service.consumer(work)))
    assert "PB-043" in dead.error


# The sessionmaker


@on_main_drivers
@pytest.mark.matrix("each_case_and_database")
def test_listeners_of_the_sessionmaker_add_events_and_hide_rows(service: Service, database: Engine) -> None:
    topic, read = unique("audit"), list[str]()
    with database.begin() as connection:
        connection.execute(effect.insert().values(event_id="", note="deleted"))

    @listens_for(service.session_class, "before_commit")
    def add_events(session: Session) -> None:
        for row in session.new:
            Outbox().add(session, Event({"note": row.note}, type="note.saved"), to=topic)

    @listens_for(service.session_class, "do_orm_execute")
    def hide_deleted(state: Any) -> None:
        state.statement = state.statement.options(with_loader_criteria(Note, effect.c.note != "deleted"))

    def work(session: Session, event: Received[Thing]) -> None:
        save(session, "committed")
        read.extend(row.note for row in session.scalars(select(Note)))
        session.add(Note(event_id="", note="left pending"))

    service.consume(service.consumer(work))
    assert (read, count_events(database, topic)) == (["committed"], 2)


@on_main_drivers
@pytest.mark.parametrize("batch", [1, 3])
def test_after_commit_listeners_get_the_changes_and_context_of_each_committed_call(
    service: Service, batch: int
) -> None:
    """This is the usual way to keep a search index up to date."""
    tenant, began, indexed, undone = ContextVar[str]("tenant"), set[str](), list[object](), list[object]()
    failures = iter([True])
    listen(service.session_class, "after_begin", lambda *_: began.add(tenant.get()))
    listen(service.session_class, "before_commit", lambda session: session.info.update(new=list(session.new)))
    listen(service.session_class, "after_rollback", undone.append)

    @listens_for(service.session_class, "after_commit")
    def index(session: Session) -> None:
        indexed.extend((row.note, tenant.get(), row.note in service.harness.notes()) for row in session.info["new"])

    def work(session: Session, event: Received[Thing]) -> None:
        session.add(Note(event_id="", note=event.key))
        after_commit(session, lambda: indexed.append(event.key))
        session.commit()
        assert not next(failures, False)

    @contextmanager
    def use_tenant(call: Any) -> Any:
        token = tenant.set(call.event.key)
        yield
        tenant.reset(token)

    consumer = service.consumer(work, batch=batch)
    consumer.add_middleware(use_tenant)
    service.consume(consumer, 3)
    service.consume(consumer, 3)
    keys = ["k0", "k1", "k2"] * 2
    assert sorted(indexed, key=str) == sorted([*keys, *((key, key, True) for key in keys)], key=str)
    assert (began, len(undone)) == (set(keys), 1)


@on_main_drivers
@pytest.mark.parametrize("writes_later", [False, True])
def test_after_commit_listener_reads_unchanged_rows_without_a_new_transaction(
    service: Service, writes_later: bool
) -> None:
    rows, seen = list[Any](), list[object]()

    def index(session: Session) -> None:
        seen.append(([row.note for row in rows], session.bind.in_transaction()))

    if not writes_later:  # With a listener, the later write would fail the attempt.
        listen(service.session_class, "after_commit", index)

    def work(session: Session, event: Received[Thing]) -> None:
        if writes_later:
            after_commit(session, lambda: index(session))
        rows.append(Note(event_id="", note="saved"))
        session.add_all(rows)
        session.commit()
        if writes_later:
            session.execute(update(effect).values(note="changed"))

    service.consume(service.consumer(work))
    assert seen == [(["changed" if writes_later else "saved"], writes_later)]


class AuditedSession(Session):
    def commit(self) -> None:
        self.info["audited"] = True
        self.add(Note(event_id="", note="audit"))
        super().commit()


class AuditedAsyncSession(AsyncSession):
    async def commit(self) -> None:
        self.add(Note(event_id="", note="audit"))
        await super().commit()


@on_sync_drivers
def test_overridden_commit_runs_for_a_handler_that_does_not_commit(service: Service) -> None:
    service.sessions.class_ = AuditedSession
    service.consume(service.consumer(lambda session, event: write_effect(session, event.id, "written")))
    assert service.harness.notes() == ["written", "audit"]


@on_async_drivers
@pytest.mark.parametrize("overridden_class", ["async", "sync"])
def test_overridden_commit_runs_for_an_async_handler(service: Service, overridden_class: str) -> None:
    if overridden_class == "async":
        service.sessions.class_ = AuditedAsyncSession
    else:
        service.sessions.configure(sync_session_class=AuditedSession)

    service.consume(service.consumer(lambda session, event: write_effect(session, event.id, "written")))
    assert service.harness.notes() == ["written", "audit"]


@on_sync_drivers
def test_once_calls_an_overridden_commit_except_for_a_duplicate(service: Service) -> None:
    handler, audited = OnceHandler(Inbox(unique("tasks")), save), list[bool]()
    for _ in range(2):
        with AuditedSession(service.engine) as session, handler.transaction(session, ["t-1"]):
            pass
        audited.append("audited" in session.info)
    assert (service.harness.notes(), audited) == (["audit"], [True, False])


@on_main_drivers
@pytest.mark.parametrize("options", [{"tenant": "acme"}, {"isolation_level": "AUTOCOMMIT"}], ids=["custom", "refused"])
def test_execution_options_do_not_reach_the_next_event(service: Service, options: dict[str, str]) -> None:
    seen = []

    def work(session: Session, event: Received[Thing]) -> None:
        seen.append(session.get_bind().get_execution_options())
        with suppress(InvalidRequestError):
            session.connection(execution_options=options)

    service.consume(service.consumer(work, workers=1), 5)
    assert seen == [seen[0]] * 5


@pytest.mark.parametrize("driver", ["postgres+psycopg", "postgres+asyncpg"], indirect=True)
def test_read_only_transaction_is_not_mistaken_for_an_outage(service: Service) -> None:
    consumer = service.consumer(lambda session, event: session.execute(text("SET TRANSACTION READ ONLY")))
    (dead,) = service.harness.dead_letters(service.consume(consumer))
    assert "made its transaction read-only" in dead.error


@on_sync_drivers
def test_payload_that_a_failed_batch_has_flushed_is_inserted_again(service: Service, database: Engine) -> None:
    Reading.__table__.create(database, checkfirst=True)
    consumer = service.harness.consumer(batch=3, workers=1)

    @consumer.on_batch("thing.happened")
    def store(events: list[Received[Reading]], session: Session) -> None:
        session.add_all(event.payload for event in events)
        session.flush()
        assert len(events) == 1

    assert service.consume(consumer, 3).stats.batches_split == 1
    with Session(database) as session:
        assert sorted(session.scalars(select(Reading.n))) == [0, 1, 2]


@on_sync_drivers
def test_second_commit_fails_if_after_commit_listeners_would_miss_the_first(service: Service) -> None:
    calls = []
    listen(service.sessions, "after_commit", lambda session: calls.append("after"))
    consumer = service.consume(service.consumer(lambda session, event: (save(session, "1"), save(session, "2"))))
    (dead,) = service.harness.dead_letters(consumer)
    assert ("only the final values" in dead.error, calls, service.harness.notes()) == (True, [], [])


@pytest.mark.matrix("once")
@on_sync_drivers
@pytest.mark.parametrize("step", ["commit", "savepoint"])
def test_step_that_would_lose_collected_changes_fails_and_works_in_a_second_handler(
    service: Service, step: str
) -> None:
    indexed = list[str]()
    listen(service.sessions, "before_commit", lambda session: session.info.update(new=list(session.new)))
    listen(
        service.sessions, "after_commit", lambda session: indexed.extend(row.note for row in session.info.pop("new"))
    )
    listen(service.sessions, "after_rollback", lambda session: session.info.pop("new", None))

    def second(session: Session, event: Received[Thing]) -> None:
        if step == "savepoint":
            session.begin_nested().rollback()
        else:
            session.commit()

    together = service.consumer(lambda session, event: (save(session, "post"), second(session, event)))
    (dead,) = service.harness.dead_letters(service.consume(together))
    assert ("a handler of its own" in dead.error, service.harness.notes(), indexed) == (True, [], [])

    apart = service.consumer(lambda session, event: save(session, "post"), name=together.name)
    apart.on("thing.happened")(second)
    service.harness.act(apart, "replay", dead.event_id)
    service.consume(apart, 0)
    assert service.harness.notes() == indexed == ["post"]


@on_sync_drivers
def test_second_commit_does_not_repeat_a_queue_that_the_end_of_the_transaction_clears(service: Service) -> None:
    @listens_for(service.sessions, "before_commit")
    def write_queue(session: Session) -> None:
        session.add_all(Note(event_id="", note=note) for note in session.info["queued"])

    @listens_for(service.sessions, "after_transaction_end")
    def clear_queue(session: Session, transaction: Any) -> None:
        if transaction.parent is None:
            session.info.pop("queued", None)

    def work(session: Session, event: Received[Thing]) -> None:
        for note in ("first", "second"):
            session.info.setdefault("queued", []).append(note)
            session.commit()

    consumer = service.consume(service.consumer(work))
    assert service.harness.notes() == []
    assert "a handler of its own" in service.harness.dead_letters(consumer)[0].error


@on_sync_drivers
def test_before_commit_listener_writes_what_the_handler_has_queued_after_its_commit(service: Service) -> None:
    listen(service.sessions, "before_commit", lambda session: session.add_all(session.info.pop("queued", [])))

    def work(session: Session, event: Received[Thing]) -> None:
        save(session, "saved")
        session.info["queued"] = [Note(event_id="", note="queued")]

    service.consume(service.consumer(work))
    assert service.harness.notes() == ["saved", "queued"]


@on_main_drivers
def test_error_in_an_after_commit_listener_is_logged(service: Service, caplog: pytest.LogCaptureFixture) -> None:
    listen(service.session_class, "after_commit", lambda session: 1 / 0)
    consumer = service.consume(service.consumer(lambda session, event: save(session, "saved")))
    assert (service.harness.notes(), consumer.stats.applied, consumer.stats.retried) == (["saved"], 1, 0)
    assert "ZeroDivisionError" in caplog.text


@on_sync_drivers
@pytest.mark.parametrize("route", ["binds", "get_bind", "argument"])
@pytest.mark.parametrize("target", ["own engine", "other engine", "other options"])
def test_session_can_choose_only_the_consumers_engine(service: Service, route: str, target: str) -> None:
    engine: Any = service.engine
    chosen = {
        "own engine": engine,
        "other engine": create_engine(engine.url, poolclass=NullPool),
        "other options": engine.execution_options(schema_translate_map={None: "acme"}),
    }[target]
    if route == "binds":
        service.sessions.configure(binds={effect: chosen})
    elif route == "get_bind":
        service.session_class.get_bind = lambda *_args, **_kwargs: chosen

    def work(session: Session, event: Received[Thing]) -> None:
        with suppress(PillarboxError):
            write_effect(session.connection({"bind": chosen}) if route == "argument" else session, event.id, "written")
            assert session.get_bind() is session.connection()
        session.commit()
        assert event.attempt > 1

    errors = [dead.error for dead in service.harness.dead_letters(service.consume(service.consumer(work)))]
    if target == "own engine":
        assert (service.harness.notes(), errors) == (["written"], [])
    else:
        assert (service.harness.notes(), "PB-021" in errors[0]) == ([], True)


@on_sync_drivers
@pytest.mark.parametrize("given", ["engine", "matching sessionmaker", "other sessionmaker"])
def test_handler_gets_the_session_class_of_its_annotation_or_an_error(service: Service, given: str) -> None:
    databases = {
        "engine": service.engine,
        "matching sessionmaker": sessionmaker(service.engine, class_=sqlmodel.Session),
    }
    consumer = service.harness.consumer(database=databases.get(given, service.sessions))

    @consumer.on("thing.happened")
    def handle(event: Received[Thing], session: sqlmodel.Session) -> None:
        assert save(session, "saved") is session.exec(sqlmodel.select(Note)).one()

    errors = [dead.error for dead in service.harness.dead_letters(service.consume(consumer))]
    if given in databases:
        assert (service.harness.notes(), errors) == (["saved"], [])
    else:
        assert "PB-040" in errors[0]


def test_sessionmaker_may_get_its_engine_later_but_a_scoped_session_is_refused() -> None:
    sessions, engine = sessionmaker(), create_engine("sqlite://")
    pillarbox = Pillarbox(sessions, broker="database")
    with pytest.raises(PillarboxError, match="has no engine"):
        pillarbox.install()
    sessions.configure(bind=engine)
    assert pillarbox.database is engine
    with pytest.raises(PillarboxError, match="not a session or a scoped_session"):
        Pillarbox(scoped_session(sessions), broker="database").install()


@pytest.mark.parametrize("first_is_atomic", [True, False])
def test_one_event_type_cannot_have_handlers_with_and_without_a_transaction(first_is_atomic: bool) -> None:
    def send_email(event: Received) -> None: ...

    consumer = Consumer("stock", database="sqlite://", broker="database", sources=["orders"])
    consumer.on("order.placed", atomic=first_is_atomic)(lambda event: None)
    consumer.on("order.paid", atomic=not first_is_atomic)(lambda event: None)
    with pytest.raises(PillarboxError, match=r"PB-040.*follow-up event.*second consumer.*start_at"):
        consumer.on("order.placed", atomic=not first_is_atomic)(send_email)


# Tests that roll back


def place_order(session: Session, service: Service) -> None:
    session.add(Note(event_id="", note="order"))
    Outbox().add(session, Event({"n": 0}, type="thing.happened"), to=service.harness.source)
    session.commit()


def create_shipping(service: Service) -> Consumer:
    """The handler fails once, and then adds a follow-up event for itself."""
    failures = iter([True])

    def ship(session: Session, event: Received[Thing]) -> None:
        save(session, f"saw {len(session.scalars(select(Note)).all())}")
        if next(failures, False):
            raise TimeoutError
        if event.payload.n == 0:
            Outbox().add(session, Event({"n": 1}, type="thing.happened"), to=service.harness.source)

    return service.consumer(ship)


@pytest.mark.parametrize("driver", SYNC_DRIVERS[1:], indirect=True)
@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
def test_deliver_to_runs_handlers_in_the_tests_transaction(
    service: Service, pillarbox_outbox: OutboxRecorder, mode: str
) -> None:
    consumer = create_shipping(service)
    with service.engine.connect() as connection:
        transaction = connection.begin()
        with service.sessions(bind=connection, join_transaction_mode=mode) as session:
            place_order(session, service)
            with pytest.raises(TimeoutError):
                pillarbox_outbox.deliver_to(consumer)
            assert pillarbox_outbox.deliver_to(consumer).applied == 2
            notes = session.scalars(select(effect.c.note).order_by(effect.c.seq))
            assert notes.all() == ["order", "saw 1", "saw 2"]
            stats = pillarbox_outbox.deliver_to(consumer, again=True)
            assert (stats.duplicates, stats.applied) == (2, 0)
            session.commit()
        transaction.rollback()
    assert (service.harness.notes(), service.harness.inbox_count(consumer)) == ([], 0)


@on_async_drivers
def test_deliver_to_async_runs_handlers_in_the_tests_transaction(
    service: Service, pillarbox_outbox: OutboxRecorder
) -> None:
    consumer = create_shipping(service)

    async def run_test() -> None:
        async with service.engine.connect() as connection:
            transaction = await connection.begin()
            async with service.sessions(bind=connection, join_transaction_mode="create_savepoint") as session:
                await session.run_sync(place_order, service)
                with pytest.raises(PillarboxError, match="deliver_to_async"):
                    pillarbox_outbox.deliver_to(consumer)
                with pytest.raises(TimeoutError):
                    await pillarbox_outbox.deliver_to_async(consumer)
                assert (await pillarbox_outbox.deliver_to_async(consumer)).applied == 2
                notes = await session.scalars(select(effect.c.note).order_by(effect.c.seq))
                assert notes.all() == ["order", "saw 1", "saw 2"]
            await transaction.rollback()

    asyncio.run(run_test())
    assert (service.harness.notes(), service.harness.inbox_count(consumer)) == ([], 0)
