"""Correct registrations of handlers, and correct transactions that add an event."""

from functools import partial

from sqlalchemy import Column, Integer, MetaData, NullPool, Table, create_engine, text
from sqlalchemy.orm import Session

from pillarbox import Consumer, Event, Outbox, Received, install
from services.access import fresh_database, unique
from tests.support.correct_programs import Programs, assert_only_intended_refusals, run_functions


def test_registrations(sqlite_url: str) -> None:
    program = Programs()

    class Projector:
        def __init__(self, table: str) -> None:
            self.table = table

        def handle(self, event: Received, session: Session) -> None: ...

    def notify(event: Received, channel: str = "mail") -> None: ...

    def register(*handlers: object) -> None:
        consumer = Consumer(unique("consumer"), database=sqlite_url, broker="database", sources=["orders"])
        for handler in handlers:
            consumer.on("order.placed")(handler)

    @program
    def register_objects_of_one_class_with_two_consumers() -> None:
        register(Projector("search").handle)
        register(Projector("reports").handle)

    @program
    def register_two_objects_of_one_class() -> None:
        register(Projector("search").handle, Projector("reports").handle)

    @program
    def register_two_partials_of_one_function() -> None:
        register(partial(notify, channel="mail"), partial(notify, channel="sms"))

    assert_only_intended_refusals(run_functions(program))


def test_transactions(postgres_url: str) -> None:
    program = Programs()
    facts = Table("facts", MetaData(), Column("n", Integer))
    reports = Table("reports", MetaData(), Column("n", Integer))

    def write_report(statement: str) -> None:
        with Session(engine, binds={facts: warehouse}) as session, session.begin():
            session.execute(text(statement), bind_arguments={"bind": warehouse})
            session.execute(reports.insert().values(n=1))
            Outbox(engine).add(session, Event({}, type="report.made"), to="reports")

    @program
    def read_a_second_database_with_a_cte() -> None:
        write_report("WITH f AS (SELECT * FROM facts) SELECT count(*) FROM f")

    @program
    def read_a_second_database_with_a_procedure() -> None:
        write_report("CALL total(NULL)")

    @program
    def read_a_second_database_into_a_temporary_table() -> None:
        write_report("CREATE TEMP TABLE t ON COMMIT DROP AS SELECT * FROM facts")

    @program
    def add_then_change_the_role_then_write() -> None:
        with engine.begin() as connection:
            connection.execute(text("GRANT ALL ON reports TO pg_monitor"))  # This role may not read the outbox.
            Outbox().add(connection, Event({}, type="report.changed", key="1"), to="reports")
            connection.execute(text("SET LOCAL ROLE pg_monitor"))
            connection.execute(reports.update().values(n=2))

    install(postgres_url)
    engine = create_engine(postgres_url, poolclass=NullPool)
    reports.create(engine)
    with fresh_database(postgres_url) as warehouse_url:
        warehouse = create_engine(warehouse_url, poolclass=NullPool)
        facts.create(warehouse)
        with warehouse.begin() as connection:
            connection.execute(text("CREATE PROCEDURE total(INOUT n bigint) LANGUAGE sql AS 'SELECT 1'"))
        errors = run_functions(program)

    assert_only_intended_refusals(errors)
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM pillarbox_event")) == list(errors.values()).count("")
