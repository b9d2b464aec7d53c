"""Correct handlers with SQLAlchemy. A retry of any of them would do no harm."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from sqlalchemy import Connection, Engine, ForeignKey, MetaData, Table, create_engine, inspect, select, text
from sqlalchemy.event import listen
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship, scoped_session, sessionmaker

from pillarbox import Event, Outbox, Pillarbox, Received, after_commit, install
from pillarbox.effects import SAME_KEY, Effects
from tests.support.correct_programs import ONE_ATTEMPT, Programs, assert_only_intended_refusals, run_handlers
from tests.support.servers.own_pgbouncer import own_pgbouncer


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    visits: Mapped[int] = mapped_column(server_default="0")


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[int] = mapped_column(ForeignKey("customer.id"))
    customer: Mapped[Customer] = relationship()


def run(target: Session | Connection, *statements: str) -> Any:
    """Return the result of the last statement."""
    return [target.execute(text(statement)) for statement in statements][-1]


def run_apart(engine: Engine, *statements: str) -> None:
    """Run statements in a second session, which does not commit."""
    with Session(engine) as other:
        run(other, *statements)


@contextmanager
def shop(url: str, *definitions: str, **options: Any) -> Iterator[Engine]:
    install(url)
    engine = create_engine(url, **options)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        run(connection, "INSERT INTO customer (id) VALUES (1), (2), (3)", "CREATE TABLE note (body varchar(200))")
        run(connection, "INSERT INTO orders VALUES (1, 1), (2, 1), (3, 2)", *definitions)
    try:
        yield engine
    finally:
        engine.dispose()


def check(url: str, sessions: sessionmaker[Session], programs: Programs) -> None:
    consumer = Pillarbox(sessions, broker="database").consumer("shop", sources=["programs"], failures=ONE_ATTEMPT)
    assert_only_intended_refusals(run_handlers(url, consumer, programs))


def test_handlers_that_use_their_own_session(postgres_url: str) -> None:
    program = Programs()

    @program
    def use_recursive_and_writing_ctes(event: Received, session: Session) -> None:
        run(session, "WITH RECURSIVE t(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM t WHERE n < 3) SELECT n FROM t")
        run(session, "WITH gone AS (DELETE FROM note WHERE body = 'x' RETURNING body) SELECT count(*) FROM gone")

    @program
    def take_and_release_advisory_locks(event: Received, session: Session) -> None:
        run(session, "SELECT pg_advisory_xact_lock(1), pg_advisory_lock(2)", "SELECT pg_advisory_unlock(2)")

    @program
    def change_settings(event: Received, session: Session) -> None:
        run(session, "SET LOCAL app.tenant = 'a'", "SELECT set_config('app.actor', '1', true)")
        run(session, "SET work_mem = '8MB'", "RESET work_mem")

    @program
    def catch_a_conflict_in_a_savepoint(event: Received, session: Session) -> None:
        with suppress(IntegrityError), session.begin_nested():
            run(session, "INSERT INTO customer (id) VALUES (1)")

    @program
    def copy_on_the_drivers_cursor(event: Received, session: Session) -> None:
        with session.connection().connection.cursor().copy("COPY note FROM STDIN") as rows:
            rows.write_row(["copied"])

    @program
    def abandon_a_server_side_cursor(event: Received, session: Session) -> None:
        next(iter(session.scalars(select(Order).execution_options(yield_per=1))))

    @program
    def listen_and_notify(event: Received, session: Session) -> None:
        run(session, "LISTEN prices", "NOTIFY prices")

    @program
    def fill_a_temporary_table(event: Received, session: Session) -> None:
        run(session, "CREATE TEMP TABLE work (n int) ON COMMIT DROP", "INSERT INTO work VALUES (1)")

    @program
    def load_lazily_and_commit_twice(event: Received, session: Session) -> None:
        order = session.get_one(Order, 1)
        for _ in range(2):
            order.customer.visits += 1
            session.commit()

    @program
    def write_apart_after_the_commit(event: Received, session: Session) -> None:
        after_commit(session, lambda: run_apart(autocommit, "INSERT INTO note VALUES ('after')"))

    @program
    def call_an_effect_then_add_then_write(event: Received, session: Session) -> None:
        effects.call(event, "charge", lambda _key: 1, in_doubt=SAME_KEY)
        Outbox().add(session, Event({}, type="order.paid", key="2"), to="elsewhere")
        session.get_one(Customer, 2).visits += 1

    @program
    def reflect_and_open_a_session_on_the_connection(event: Received, connection: Connection) -> None:
        assert "note" in inspect(connection).get_table_names()
        note = Table("note", MetaData(), autoload_with=connection)
        with Session(connection) as session:
            session.execute(note.insert().values(body="core"))
            session.commit()

    with shop(postgres_url) as engine:
        autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
        effects = Effects("shop", engine)
        check(postgres_url, sessionmaker(engine), program)


def test_handlers_that_use_a_second_connection(postgres_url: str) -> None:
    program = Programs()

    def add_program(name: str, *statements: str, commits: bool = False) -> None:
        def handle(event: Received, session: Session) -> None:
            run_apart(autocommit if commits else engine, *statements)

        handle.__name__ = name
        program(handle)

    add_program("call_built_in_functions", "WITH d AS (SELECT date_trunc('day', now())) SELECT json_agg(d) FROM d")
    add_program("read_a_snapshot", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY", "TABLE orders")
    add_program("try_a_lock", "SELECT pg_try_advisory_lock(3)", "SELECT pg_advisory_unlock(3)", commits=True)
    add_program("take_an_invoice_number", "SELECT nextval('invoice_no')")
    add_program("call_a_pure_function_that_is_volatile_by_default", "SELECT vat(100)")
    add_program("generate_uuids", "SELECT uuid_generate_v4(), gen_random_uuid()")
    add_program("hash_a_password", "SELECT crypt('secret', gen_salt('bf', 4))")
    add_program("call_a_procedure_that_reads", "CALL count_orders(NULL)")
    add_program("build_a_report", "CREATE TEMP TABLE r (n int) ON COMMIT DROP", "INSERT INTO r SELECT id FROM orders")
    add_program("start_with_a_comment", "-- name: audit\nWITH a AS (SELECT 1 FROM note WHERE body = 'delete') TABLE a")
    add_program("report_progress", "SELECT pg_notify('progress', '50')", commits=True)
    add_program("refresh_a_view_on_a_second_connection", "REFRESH MATERIALIZED VIEW totals", commits=True)
    add_program("store_a_token_on_a_second_connection", "UPDATE customer SET visits = 7 WHERE id = 3", commits=True)

    @program
    def load_lazily_in_a_global_session(event: Received, session: Session) -> None:
        assert scoped.get_one(Order, 3).customer.id == 2
        scoped.remove()

    class DatabaseLog(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            with suppress(Exception), engine.begin() as connection:  # Logging never fails its caller.
                run(connection, "INSERT INTO note VALUES ('reserved')")

    @program
    def log_to_the_database(event: Received, session: Session) -> None:
        DatabaseLog().handle(logging.makeLogRecord({}))

    definitions = (
        'CREATE EXTENSION "uuid-ossp"',
        "CREATE EXTENSION pgcrypto",
        "CREATE SEQUENCE invoice_no",
        "CREATE FUNCTION vat(numeric) RETURNS numeric LANGUAGE sql AS 'SELECT $1 * 0.2'",
        "CREATE PROCEDURE count_orders(INOUT n bigint) LANGUAGE sql AS 'SELECT count(*) FROM orders'",
        "CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM orders",
    )
    with shop(postgres_url, *definitions) as engine:
        autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
        scoped = scoped_session(sessionmaker(engine))
        check(postgres_url, sessionmaker(engine), program)


def test_handlers_whose_session_has_a_commit_listener(postgres_url: str) -> None:
    program = Programs()

    @program
    def commit_once_with_a_listener(event: Received, session: Session) -> None:
        run(session, "INSERT INTO note VALUES ('one')")
        session.commit()

    @program
    def commit_twice_with_a_listener(event: Received, session: Session) -> None:
        for _ in range(2):
            commit_once_with_a_listener(event, session)

    with shop(postgres_url) as engine:
        sessions = sessionmaker(engine)
        listen(sessions, "after_commit", lambda _session: None)
        check(postgres_url, sessions, program)


def test_handlers_behind_a_pooler(postgres_url: str) -> None:
    program = Programs()

    @program
    def set_a_tenant_for_the_transaction(event: Received, session: Session) -> None:
        session.execute(text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": "a"})

    @program
    def set_a_flag_to_false_for_the_transaction(event: Received, session: Session) -> None:
        session.execute(text("SELECT set_config('app.is_admin', CAST(:admin AS text), true)"), {"admin": False})

    @program
    def have_a_semicolon_in_a_comment(event: Received, session: Session) -> None:
        run(session, "UPDATE customer -- not a counter; set once\nSET visits = 1 WHERE id = 3")

    with own_pgbouncer(postgres_url) as url, shop(url, connect_args={"prepare_threshold": None}) as engine:
        check(postgres_url, sessionmaker(engine), program)


def test_handlers_on_mysql(mysql_url: str) -> None:
    program = Programs()

    @program
    def take_a_named_lock_and_set_a_variable(event: Received, session: Session) -> None:
        run(session, "SELECT GET_LOCK(DATABASE(), 1)", "SET @actor = 'consumer'", "SELECT RELEASE_LOCK(DATABASE())")

    @program
    def call_a_reading_procedure_in_a_second_session(event: Received, session: Session) -> None:
        run_apart(engine, "CALL count_orders()")

    @program
    def call_a_deterministic_function_in_a_second_session(event: Received, session: Session) -> None:
        run_apart(engine, "SELECT vat(100)")

    @program
    def count_the_found_rows_in_a_second_session(event: Received, session: Session) -> None:
        with Session(engine) as other:
            assert run(other, "SELECT SQL_CALC_FOUND_ROWS id FROM orders LIMIT 1", "SELECT FOUND_ROWS()").scalar() == 3

    definitions = (
        "CREATE PROCEDURE count_orders() READS SQL DATA SELECT count(*) FROM orders",
        "CREATE FUNCTION vat(n int) RETURNS int DETERMINISTIC RETURN n / 5",
    )
    with shop(mysql_url, *definitions) as engine:
        check(mysql_url, sessionmaker(engine), program)
