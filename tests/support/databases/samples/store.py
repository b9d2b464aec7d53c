"""Store a sample with whichever release of Pillarbox is on ``PYTHONPATH``, and print it as SQL.

    python tests/support/databases/samples/store.py URL_OF_AN_EMPTY_DATABASE > revision-2/postgresql.sql

``README.md`` lists the sample's contents. This file imports nothing from the tests, and works with each release.
"""

import os
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import dramatiq
from celery import Celery
from dramatiq.brokers.stub import StubBroker
from sqlalchemy import MetaData, create_engine, literal, text
from sqlalchemy.orm import Session, sessionmaker

import pillarbox
from pillarbox import Event, FailurePolicy, Pillarbox, Received
from pillarbox.effects import Effects
from pillarbox.frameworks import celery as celery_tasks
from pillarbox.frameworks import dramatiq as dramatiq_tasks

engine = create_engine(os.environ.setdefault("SAMPLE_DATABASE", sys.argv[-1]))
box = Pillarbox(engine, broker="database")
stock = box.consumer("stock", sources=["orders"])
billing = box.consumer("billing", sources=["orders"], failures=FailurePolicy(on_error={KeyError: "dead_letter"}))
effects = Effects("billing", engine)


def fail_for_order_3(event: Received) -> None:
    if event.payload["n"] == 3:
        raise KeyError("total")


@stock.on("order.placed")
def reserve(event: Received, session: Session) -> None:
    session.execute(text("INSERT INTO reserved VALUES (:n)"), event.payload)
    fail_for_order_3(event)


@billing.on("order.placed")
def pay(event: Received) -> None:
    effects.call(event, "charge", lambda key: {"charge": event.payload["n"]})
    fail_for_order_3(event)


def place_orders(numbers: range, available_at: datetime | None = None) -> None:
    for n in numbers:
        with Session(engine) as session, session.begin():
            event = Event({"n": n}, type="order.placed", aggregate=("order", n % 3 if n < 10 else n))
            box.add(session, event, to="orders", available_at=available_at)


def store_tasks() -> None:
    """Store a Celery task for the default exchange, one for another exchange, and a Dramatiq task."""
    sessions = sessionmaker(engine)
    app = Celery("shop", broker="amqp://127.0.0.1:1")
    app.conf.task_queues = {"celery": {}, "mail": {"exchange": "news", "exchange_type": "topic", "routing_key": "mail"}}
    celery_tasks.configure(app, sessions)
    dramatiq.set_broker(StubBroker())
    dramatiq_tasks.configure(dramatiq.get_broker(), sessions)
    actor = dramatiq.actor(lambda n: None, actor_name="ship", queue_name="shipping")

    with sessions.begin() as session:
        celery_tasks.delay(session, app.signature("shop.bill", ['the "first" 订单']).set(task_id="bill-1", priority=5))
        celery_tasks.delay(session, app.signature("shop.mail", [2]).set(task_id="mail-2", queue="mail"))
        dramatiq_tasks.send(session, actor, 3)


def run(*arguments: str, check: bool = True) -> str:
    command = [sys.executable, "-m", "pillarbox", *arguments]
    environment = os.environ | {"PILLARBOX_APP": "store:box"}
    folder = Path(__file__).parent
    return subprocess.run(command, cwd=folder, env=environment, check=check, capture_output=True, text=True).stdout


def execute(sql: str) -> None:
    with engine.begin() as connection:
        connection.execute(text(sql))


def to_literal(value: object) -> str:
    if isinstance(value, bytes):
        return f"'\\x{value.hex()}'" if engine.name == "postgresql" else f"X'{value.hex()}'"
    if isinstance(value, datetime):
        value = str(value)

    sql = str(literal(value).compile(engine, compile_kwargs={"literal_binds": True})).replace("%%", "%")
    return sql.replace(str(Path(__file__).parent), "/srv/shop").replace(
        str(Path(pillarbox.__file__).parent), "pillarbox"
    )


def dump() -> str:
    """Return the release's own SQL for the tables, followed by statements that replace their rows."""
    metadata = MetaData()
    metadata.reflect(engine)
    tables = re.sub(r"(?m)^ *(--.*)?\n", "", run("init", "--sql"))
    lines = [tables.strip(), "CREATE TABLE reserved (n INTEGER);", "BEGIN;"]

    with engine.connect() as connection:
        for name, table in sorted(metadata.tables.items()):
            rows = connection.exec_driver_sql(f"SELECT * FROM {name}").all()
            if rows:
                values = ",\n".join(f"({', '.join(map(to_literal, row))})" for row in rows)
                lines += [f"DELETE FROM {name};", f"INSERT INTO {name} VALUES\n{values};"]

            serial = table.autoincrement_column
            if rows and engine.name == "postgresql" and serial is not None:
                sequence = f"pg_get_serial_sequence('{name}', '{serial.name}')"
                lines.append(f"SELECT setval({sequence}, MAX({serial.name})) FROM {name};")

    return "\n".join([*lines, "COMMIT;"])


if __name__ == "__main__":
    run("init")
    execute("CREATE TABLE reserved (n INTEGER)")

    place_orders(range(8))
    place_orders(range(10, 11))
    execute("UPDATE pillarbox_event SET headers = '{' WHERE aggregate_id = '10'")  # No relay can publish this row.
    with Session(engine) as session, session.begin():
        box.add(session, Event({"n": 11}, type="order.placed", aggregate=("order", 10)), to="orders")
    run("run", "--until-empty", "--timeout", "20", check=False)  # Dead letters give an exit code.

    place_orders(range(8, 10))
    place_orders(range(12, 13), available_at=datetime(2100, 1, 1, tzinfo=UTC))
    store_tasks()
    print(dump())
