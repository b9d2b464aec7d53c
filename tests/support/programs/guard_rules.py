"""Small programs, each of which meets one rule. A Django process runs them in each place that has a transaction."""

import json
import re
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any

from django.db import DatabaseError, connections, transaction
from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Event, Outbox, Pillarbox, Received
from pillarbox.frameworks import django as pillarbox_django
from tests.support.correct_programs import ONE_ATTEMPT, Programs, run_functions, run_handlers

LIMIT = 5_000
programs = Programs()


class Alchemy:
    """What a program can do. ``name`` identifies its row and its events."""

    def __init__(self, engine: Engine, name: str, target: Any = None) -> None:
        self.engine, self.name, self.target = engine, name, target

    def run(self, sql: str) -> None:
        self.target.execute(text(sql))

    def add_event(self, event: Event[Any]) -> None:
        Outbox(max_transaction_bytes=LIMIT).add(self.target, event, to="prices")

    def savepoint(self) -> AbstractContextManager[object]:
        return self.target.begin_nested()

    def run_on_second_connection(self, sql: str) -> None:
        with self.engine.begin() as connection:
            connection.execute(text(sql))

    def add(self, price: int, padding: int = 0) -> None:
        self.add_event(Event("x" * padding, type=str(price), aggregate=("item", self.name)))

    def write(self, price: int) -> None:
        self.run(f"UPDATE item SET price = {price} WHERE name = '{self.name}'")


class Django(Alchemy):
    def run(self, sql: str) -> None:
        connections["default"].cursor().execute(sql)

    def add_event(self, event: Event[Any]) -> None:
        pillarbox_django.outbox.add(event, to="prices")

    def savepoint(self) -> AbstractContextManager[object]:
        return transaction.atomic()

    def run_on_second_connection(self, sql: str) -> None:
        connections["second"].cursor().execute(sql)


def catch_database_error() -> AbstractContextManager[None]:
    return suppress(DatabaseError, DBAPIError)


@programs
def add_and_write(app: Alchemy) -> None:
    app.add(1)
    app.write(1)


@programs
def be_overtaken(app: Alchemy) -> None:
    def overtake() -> None:
        with app.engine.begin() as connection:
            rival = Alchemy(app.engine, app.name, connection)
            rival.write(2)
            rival.add(2)

    app.add(1)
    thread = threading.Thread(target=overtake)
    thread.start()
    thread.join()
    app.write(1)


@programs
def commit_in_sql(app: Alchemy) -> None:
    app.add(1)
    app.run("COMMIT")


@programs
def exceed_the_limit(app: Alchemy) -> None:
    for price in (1, 2):
        app.add(price, padding=LIMIT // 2)


@programs
def roll_back_a_savepoint(app: Alchemy) -> None:
    app.write(1)
    with catch_database_error(), app.savepoint():
        app.add(2, padding=LIMIT // 2)
        app.run("SELECT * FROM missing")
    app.add(1, padding=LIMIT // 2)


@programs
def roll_back_a_savepoint_in_sql(app: Alchemy) -> None:
    app.write(1)
    app.run("SAVEPOINT own")
    app.add(2, padding=LIMIT // 2)
    app.run("ROLLBACK TO SAVEPOINT own")
    app.add(1, padding=LIMIT // 2)


@programs
def lose_the_transaction(app: Alchemy) -> None:
    app.add(1)
    with catch_database_error():
        app.run("CALL give_up()")  # It fails on PostgreSQL, and rolls back on MySQL.
    if app.engine.name == "mysql":
        app.write(1)


@programs
def read_on_a_second_connection(app: Alchemy) -> None:
    app.run_on_second_connection("-- a comment\nSELECT read_price()")


@programs
def write_on_a_second_connection(app: Alchemy) -> None:
    app.run_on_second_connection(f"SELECT set_price('{app.name}')")


def main(url: str) -> None:
    """Print, for each program and place, the error's code, the row's price, and the prices in the row's events."""
    engine = create_engine(url)

    def in_session(program: Callable[[Alchemy], None], name: str) -> None:
        with Session(engine) as session, session.begin():
            program(Alchemy(engine, name, session))

    def on_connection(program: Callable[[Alchemy], None], name: str) -> None:
        with engine.begin() as connection:
            program(Alchemy(engine, name, connection))

    def in_view(program: Callable[[Alchemy], None], name: str) -> None:
        with transaction.atomic():
            program(Django(engine, name))

    def create_handler(program: Callable[[Alchemy], None], name: str) -> Callable[..., None]:
        def handle(event: Received, session: Session) -> None:
            program(Alchemy(engine, name, session))

        def handle_with_django(event: Received) -> None:
            program(Django(engine, name))

        return handle_with_django if name.endswith("django_handler") else handle

    def name_each(place: str, create: Callable[..., Any]) -> list[Callable[..., None]]:
        functions = []
        for program in programs:
            name = f"{program.__name__}.{place}"
            with engine.begin() as connection:
                connection.execute(text("INSERT INTO item VALUES (:name, 0)"), {"name": name})
            functions.append(create(program, name))
            functions[-1].__name__ = functions[-1].__qualname__ = name
        return functions

    errors = {}
    for place, run in ("session", in_session), ("connection", on_connection), ("django_view", in_view):
        errors |= run_functions(name_each(place, partial(partial, run)))

    box = Pillarbox(sessionmaker(engine), broker="database")
    for place, create_consumer in ("handler", box.consumer), ("django_handler", pillarbox_django.Consumer):
        consumer = create_consumer(place, sources=[place], failures=ONE_ATTEMPT)
        errors |= run_handlers(url, consumer, name_each(place, create_handler), topic=place)

    outcomes = {}
    with engine.connect() as connection:
        for name, price in connection.execute(text("SELECT name, price FROM item")).all():
            query = text("SELECT event_type FROM pillarbox_event WHERE aggregate_id = :name ORDER BY id")
            codes = re.findall(r"PB-\d+", errors[name]) or [errors[name]]
            outcomes[name] = codes[0], price, [int(each) for each in connection.scalars(query, {"name": name})]

    print("outcomes:", json.dumps(outcomes))
