"""``Pillarbox(tasks=...)`` is enough for ``delay``, ``send`` and ``@once``."""

import sys
from types import ModuleType

import dramatiq
import pytest
from celery import Celery
from dramatiq.brokers.stub import StubBroker
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text
from sqlalchemy.orm import Session, sessionmaker

from pillarbox import Outbox, Pillarbox, sqlite_engine
from pillarbox.brokers.tasks.discovery import list_imported_objects, load_applications
from pillarbox.errors import ConfigError, InvalidConsumerError, SessionTypeError, TransactionTooLargeError
from pillarbox.frameworks import celery as with_celery
from pillarbox.frameworks import dramatiq as with_dramatiq
from pillarbox.support import test_mode

BILL = text("INSERT INTO invoice VALUES (1)")


@pytest.fixture
def engine(tmp_path):
    engine = sqlite_engine(f"sqlite:///{tmp_path}/shop.db")
    for prefix in ("", "shop_"):
        Pillarbox(engine, broker="database", table_prefix=prefix).install()
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE invoice (id INTEGER)"))
    yield engine
    engine.dispose()


@pytest.fixture
def app():
    with Celery("setup", broker="memory://", set_as_current=False) as app:
        yield app


@pytest.fixture
def bill(app):
    @app.task(name="bill", shared=False)
    @with_celery.once("billing")
    def bill(session: Session) -> str:
        session.execute(BILL)
        return session.info.get("origin", "")

    return bill


def count(engine, table):
    with engine.connect() as connection:
        return connection.scalar(text(f"SELECT count(*) FROM {table}"))


def delay(engine, task):
    """Store the task, and return the numbers of events without and with the table prefix."""
    with Session(engine) as session, session.begin():
        with_celery.delay(session, task)
    return count(engine, "pillarbox_event"), count(engine, "pillarbox_shop_event")


def test_delay_uses_the_table_prefix_and_the_limits(engine, app, bill):
    Pillarbox(engine, tasks=[app], table_prefix="shop_", max_events=1)
    assert delay(engine, bill) == (0, 1)

    with Session(engine) as session:
        with_celery.delay(session, bill)
        with pytest.raises(TransactionTooLargeError):
            with_celery.delay(session, bill)
        session.rollback()


@pytest.mark.parametrize("name", ["setup_tasks", "setup_tasks:app", "setup_tasks.app", "not_imported, setup_tasks"])
def test_a_named_application_may_be_imported_later(engine, app, bill, name, monkeypatch):
    box = Pillarbox(engine, tasks=name, table_prefix="shop_")
    module = ModuleType("setup_tasks")
    vars(module).update(app=app, box=box)
    monkeypatch.setitem(sys.modules, "setup_tasks", module)

    assert delay(engine, bill) == (0, 1)


@pytest.mark.parametrize("kind", ["sessionmaker", "engine", "url", "function"])
def test_once_uses_the_database(engine, app, bill, kind):
    sessions = sessionmaker(engine, info={"origin": "sessionmaker"})
    databases = {"sessionmaker": sessions, "engine": engine, "url": str(engine.url), "function": lambda: engine}
    Pillarbox(databases[kind], tasks=app)

    assert bill.apply(task_id="same").get() == (kind if kind == "sessionmaker" else "")
    bill.apply(task_id="same").get()
    assert count(engine, "invoice") == 1


def test_once_uses_the_session_of_flask_sqlalchemy(engine, app):
    flask = Flask(__name__)
    flask.config["SQLALCHEMY_DATABASE_URI"] = str(engine.url)
    db = SQLAlchemy(flask)
    Pillarbox(lambda: db.engine, tasks=app).init_app(flask)

    @app.task(shared=False)
    @with_celery.once("billing")
    def bill() -> None:
        db.session.execute(BILL)

    with flask.app_context():
        for _ in range(2):
            bill.apply(task_id="same").get()
        db.engine.dispose()
    assert count(engine, "invoice") == 1


def test_once_refuses_an_async_database(app, bill):
    Pillarbox("sqlite+aiosqlite://", tasks=app)
    with pytest.raises(SessionTypeError, match="synchronous sessionmaker"):
        bill.apply().get()


@pytest.mark.parametrize("is_configured_first", [True, False])
def test_configure_overrides_only_what_it_sets(engine, app, bill, is_configured_first):
    steps = [
        lambda: Pillarbox(engine, tasks=app, table_prefix="shop_"),
        lambda: with_celery.configure(app, sessionmaker(engine, info={"origin": "configure"})),
    ]
    for step in reversed(steps) if is_configured_first else steps:
        step()

    assert bill.apply().get() == "configure"
    assert delay(engine, bill) == (0, 1)


def test_two_objects_with_one_application_are_refused_where_the_choice_matters(engine, app, bill, monkeypatch):
    monkeypatch.setattr(test_mode, "is_enabled", lambda: False)
    for _ in range(2):
        Pillarbox(engine, tasks=app, table_prefix="shop_")

    assert delay(engine, bill) == (0, 1)
    with pytest.raises(ConfigError, match="cannot choose a database"):
        bill.apply().get()

    Pillarbox(engine, tasks=app)
    with pytest.raises(ConfigError, match="different table prefixes"):
        delay(engine, bill)

    with_celery.configure(app, outbox=Outbox())
    assert delay(engine, bill) == (1, 1)


def test_the_latest_object_wins_in_test_mode(engine, app, bill):
    Pillarbox(engine, tasks=app)
    Pillarbox(engine, tasks=app, table_prefix="shop_")
    assert delay(engine, bill) == (0, 1)


def test_dramatiq_needs_no_configure(engine):
    broker = StubBroker()
    Pillarbox(engine, tasks=broker, table_prefix="shop_")

    @dramatiq.actor(broker=broker)
    @with_dramatiq.once("billing")
    def bill(session: Session) -> None:
        session.execute(BILL)

    with Session(engine) as session, session.begin():
        with_dramatiq.send(session, bill)
    assert count(engine, "pillarbox_shop_event") == 1
    assert list(load_applications([broker])) == ["dramatiq:default"]

    broker.enqueue(bill.send())
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    worker.start()
    try:
        broker.join(bill.queue_name, fail_fast=True, timeout=20_000)
    finally:
        worker.stop()
    assert count(engine, "invoice") == 1


def test_a_dramatiq_broker_keeps_its_configured_name(engine):
    broker = StubBroker()
    with_dramatiq.configure(broker, name="mail")
    Pillarbox(engine, tasks=broker)
    assert list(load_applications([broker])) == ["dramatiq:mail"]


def test_a_dramatiq_broker_that_is_only_named_is_refused(engine, monkeypatch):
    actor = dramatiq.actor(lambda: None, actor_name="bill", broker=StubBroker())
    module = ModuleType("setup_actors")
    vars(module).update(actor=actor, box=Pillarbox(engine, tasks="setup_actors", table_prefix="shop_"))
    monkeypatch.setitem(sys.modules, "setup_actors", module)

    with Session(engine) as session, session.begin():
        with pytest.raises(InvalidConsumerError, match="not its name"):
            with_dramatiq.send(session, actor)

        with_dramatiq.configure(actor.broker)
        with_dramatiq.send(session, actor)
    assert count(engine, "pillarbox_shop_event") == 1


def test_an_application_is_found_while_its_module_gets_new_globals(monkeypatch):
    module = ModuleType("setup_growing")
    module.broker = StubBroker()
    monkeypatch.setitem(sys.modules, "setup_growing", module)

    def add_global(*_):  # Runs between any two lines, as another thread can.
        setattr(module, f"name{len(vars(module))}", None)
        return add_global if len(vars(module)) < 100 else None

    tracer = sys.gettrace()
    sys.settrace(add_global)
    try:
        found = list_imported_objects("setup_growing")
    finally:
        sys.settrace(tracer)

    assert module.broker in found
