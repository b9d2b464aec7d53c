"""`Pillarbox.init_app`, and handlers that are registered before the application's engine exists."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from flask import Flask, current_app, g
from flask_sqlalchemy import SQLAlchemy
from flask_sqlalchemy.track_modifications import models_committed
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.event import listen
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from pillarbox import Event, Pillarbox, PillarboxError, Received
from pillarbox.errors import ConfigError, InvalidHandlerError
from pillarbox.testing import OutboxRecorder


def create_app(name: str, folder: Path, db: SQLAlchemy, pillarbox: Pillarbox) -> Flask:
    app = Flask(name)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{folder}/shop.db"
    db.init_app(app)
    pillarbox.init_app(app)
    return app


def test_writes_through_db_session_commit_and_roll_back_with_the_inbox_record(
    tmp_path: Path, pillarbox_outbox: OutboxRecorder
) -> None:
    db = SQLAlchemy()
    pillarbox = Pillarbox(lambda: db.engine, broker="database")
    stock = pillarbox.consumer("stock", sources=["orders"])
    errors = [ZeroDivisionError()]

    @stock.on("order.placed")
    def reserve(event: Received[object], session: Session) -> None:
        db.session.execute(text("INSERT INTO reservations VALUES (1)"))
        if errors:
            raise errors.pop()

    with create_app("shop", tmp_path, db, pillarbox).app_context():
        pillarbox.install()
        db.session.execute(text("CREATE TABLE reservations (id INTEGER)"))
        pillarbox.add(db.session, Event({}, type="order.placed"), to="orders")
        db.session.commit()
        with pytest.raises(ZeroDivisionError):
            pillarbox_outbox.deliver_to(stock)
        assert pillarbox_outbox.deliver_to(stock, again=True).applied == 1
        assert db.session.scalar(text("SELECT count(*) FROM reservations")) == 1
        db.session.close()
        db.engine.dispose()


def test_a_model_that_commits_itself_runs_the_listeners_and_signals_of_db_session(
    tmp_path: Path, pillarbox_outbox: OutboxRecorder
) -> None:
    db, app, seen = SQLAlchemy(), Flask("forum"), list[object]()
    app.config.update(SQLALCHEMY_DATABASE_URI=f"sqlite:///{tmp_path}/forum.db", SQLALCHEMY_TRACK_MODIFICATIONS=True)
    pillarbox = Pillarbox(lambda: db.engine, broker="database")
    forum = pillarbox.consumer("forum", sources=["posts"])

    class Post(db.Model):
        id = db.Column(db.Integer, primary_key=True)

    @forum.on("post.received")
    def save_post(event: Received[object], session: Session) -> None:
        g.user = "ann"
        db.session.add(Post())
        db.session.commit()
        seen.append(Post.query.paginate().total)

    def record_changes(_app: Flask, changes: list[tuple[Post, str]]) -> None:
        seen.extend((g.user, post.id, operation) for post, operation in changes)

    db.init_app(app)
    pillarbox.init_app(app)
    pillarbox.install()
    with app.app_context():
        db.create_all()
        pillarbox.add(db.session, Event({}, type="post.received"), to="posts")
        db.session.commit()
        engine = db.engine
    listen(db.session, "before_commit", lambda session: seen.append("before"))
    listen(db.session, "after_commit", lambda session: seen.append(db.session() is session))
    with models_committed.connected_to(record_changes):
        assert pillarbox_outbox.deliver_to(forum).applied == 1
    assert seen == ["before", 1, ("ann", 1, "insert"), True]
    engine.dispose()


def test_teardown_can_commit_a_global_session_before_its_writes_are_checked(
    tmp_path: Path, pillarbox_outbox: OutboxRecorder
) -> None:
    engine, app = create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=NullPool), Flask("shop")
    scoped, pillarbox = scoped_session(sessionmaker(engine)), Pillarbox(engine, broker="database")
    stock = pillarbox.consumer("stock", sources=["orders"])
    stock.on("order.placed")(lambda _: scoped.execute(text("INSERT INTO reservations VALUES (1)")))
    pillarbox.init_app(app)
    pillarbox.install()
    scoped.execute(text("CREATE TABLE reservations (id INTEGER)"))
    pillarbox.add(scoped, Event({}, type="order.placed"), to="orders")
    scoped.commit()
    with pytest.raises(PillarboxError, match="PB-061"):
        pillarbox_outbox.deliver_to(stock)
    app.teardown_appcontext(lambda _: scoped.commit())
    assert pillarbox_outbox.deliver_to(stock, again=True).applied == 1
    assert scoped.scalar(text("SELECT count(*) FROM reservations")) == 1
    scoped.remove()


def test_error_explains_that_the_application_factory_was_not_called() -> None:
    db = SQLAlchemy()
    pillarbox = Pillarbox(lambda: db.engine, broker="database")
    with pytest.raises(ConfigError, match="Working outside of application context") as raised:
        pillarbox.install()
    assert "call your application factory" in raised.value.fix


def test_handlers_and_middleware_use_the_latest_application(tmp_path: Path, pillarbox_outbox: OutboxRecorder) -> None:
    db, names = SQLAlchemy(), list[str]()
    pillarbox = Pillarbox(lambda: db.engine, broker="database")
    early = pillarbox.consumer("early", sources=["orders"])

    @early.add_middleware
    def record_name(_: object) -> nullcontext[None]:
        names.append(current_app.name)
        return nullcontext()

    create_app("first", tmp_path, db, pillarbox)
    app = create_app("second", tmp_path, db, pillarbox)
    late = pillarbox.consumer("late", sources=["orders"])
    pillarbox.install()
    with app.app_context():
        engine = db.engine
        pillarbox.add(db.session, Event({}, type="order.placed"), to="orders")
        db.session.commit()
    for consumer in (early, late):
        consumer.on("order.placed")(lambda _: names.append(current_app.name))
        pillarbox_outbox.deliver_to(consumer)
    assert names == ["second"] * 3
    engine.dispose()


def test_a_handler_that_does_not_match_an_engine_created_later_is_refused_at_the_start() -> None:
    state = SimpleNamespace()
    stock = Pillarbox(lambda: state.engine, broker="database").consumer("stock", sources=["orders"])
    stock.on("order.placed")(lambda _: None)
    state.engine = create_async_engine("sqlite+aiosqlite://")
    with pytest.raises(InvalidHandlerError, match="async, but not both"):
        stock.run()


def test_a_database_function_that_returns_none_is_refused_only_at_the_start() -> None:
    state = SimpleNamespace(engine=None)
    stock = Pillarbox(lambda: state.engine, broker="database").consumer("stock", sources=["orders"])
    stock.on("order.placed")(lambda _: None)
    with pytest.raises(ConfigError, match="got NoneType"):
        stock.run()
