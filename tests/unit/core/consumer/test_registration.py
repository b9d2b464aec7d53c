"""Which functions a consumer accepts as handlers, and that each of them runs once for an event."""

from __future__ import annotations

import asyncio
import runpy
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import NewType

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pillarbox import Consumer, Event, FailurePolicy, Pillarbox, Received, RetryPolicy
from pillarbox.errors import InvalidHandlerError, RetryLaterError
from pillarbox.testing import OutboxRecorder
from services.waiting import wait_until

WriteSession = NewType("WriteSession", AsyncSession)


@pytest.fixture
def consumer() -> Consumer:
    return Consumer("stock", database="sqlite://", broker="database", sources=["orders"])


def create_box(url: str, *event_types: str, is_async: bool) -> Pillarbox:
    """Return an application whose outbox has one event of each type."""
    engine = create_engine(url, poolclass=NullPool)
    async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=NullPool)
    box = Pillarbox(async_engine if is_async else engine, broker="database", run_relay=True, run_consumers=True)
    box.install()
    with engine.begin() as connection:
        box.add_all(connection, [Event({}, type=name) for name in event_types], to="orders")
    return box


def test_a_factory_that_runs_twice_is_refused(sqlite_url: str, pillarbox_outbox: OutboxRecorder) -> None:
    stock = create_box(sqlite_url, "placed", is_async=False).consumer("stock", sources=["orders"])
    calls: list[str] = []

    def create_app() -> None:
        @stock.on("placed")
        @stock.on("changed")
        def reserve(event: Received) -> None:
            calls.append(event.id)

    create_app()
    with pytest.raises(InvalidHandlerError, match="already registered"):
        create_app()

    pillarbox_outbox.deliver_to(stock)
    assert len(calls) == 1


def test_a_file_that_is_imported_under_two_names_is_refused_but_its_copy_is_not(
    consumer: Consumer, tmp_path: Path
) -> None:
    for name in ("main.py", "copy.py"):
        (tmp_path / name).write_text("@consumer.on('placed')\ndef reserve(event): ...")

    runpy.run_path(str(tmp_path / "main.py"), {"consumer": consumer}, run_name="__main__")
    runpy.run_path(str(tmp_path / "copy.py"), {"consumer": consumer}, run_name="copy")
    with pytest.raises(InvalidHandlerError, match=r"'main\.reserve' is already registered .* '__main__\.reserve'"):
        runpy.run_path(str(tmp_path / "main.py"), {"consumer": consumer}, run_name="main")


def test_a_class_that_inherits_its_handler_is_refused_under_a_second_module_name(
    consumer: Consumer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "notifying").mkdir()
    (tmp_path / "notifying" / "sms.py").write_text("from notifier import Notifier\nclass Sms(Notifier): ...")
    (tmp_path / "notifier.py").write_text("class Notifier:\n    def handle(self, event): ...")
    for folder in (tmp_path, tmp_path / "notifying"):
        monkeypatch.syspath_prepend(folder)

    consumer.on("placed")(import_module("notifying.sms").Sms().handle)
    with pytest.raises(InvalidHandlerError, match="already registered"):
        consumer.on("placed")(import_module("sms").Sms().handle)


def test_subclasses_that_inherit_a_method_are_different_handlers(consumer: Consumer) -> None:
    class Notifier:
        def handle(self, event: Received) -> None: ...

    class Email(Notifier): ...

    class Sms(Notifier): ...

    consumer.on("placed")(Email().handle)
    consumer.on("placed")(Sms().handle)
    with pytest.raises(InvalidHandlerError, match=r"Sms\.handle"):
        consumer.on("placed")(Sms().handle)


@pytest.mark.parametrize("decorator", ["on", "on_batch"])
def test_a_pattern_is_refused(consumer: Consumer, decorator: str) -> None:
    with pytest.raises(InvalidHandlerError, match="no pattern"):
        getattr(consumer, decorator)("order.*")(lambda event: None)


async def notify(calls: list[bool], event: Received, session: WriteSession) -> None:
    calls.append(isinstance(session, AsyncSession))


def test_a_partial_of_an_async_function_gets_a_session_for_its_new_type(
    sqlite_url: str, pillarbox_outbox: OutboxRecorder
) -> None:
    stock = create_box(sqlite_url, "placed", is_async=True).consumer("stock", sources=["orders"])
    calls: list[bool] = []
    stock.on("placed")(partial(notify, calls))

    pillarbox_outbox.deliver_to(stock)
    assert calls == [True]


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_the_only_error_of_a_task_group_decides_what_follows(sqlite_url: str, is_async: bool) -> None:
    errors: dict[str, list[Callable[[], Exception]]] = {
        "closed": [PermissionError],
        "busy": [partial(RetryLaterError, "busy", seconds=3600)],
        "several": [PermissionError, ValueError],
    }
    box = create_box(sqlite_url, *errors, is_async=is_async)
    policy = FailurePolicy(on_error={PermissionError: "drop"}, retry=RetryPolicy(base=0.01, max_attempts=2))
    stock = box.consumer("stock", sources=["orders"], failures=policy)
    calls: list[str] = []

    async def fail(error: Exception) -> None:
        raise error

    async def call_services(event: Received) -> None:
        calls.append(event.type)
        async with asyncio.TaskGroup(), asyncio.TaskGroup() as group:
            for create_error in errors[event.type]:
                group.create_task(fail(create_error()))

    for name in errors:
        stock.on(name)(call_services if is_async else lambda event: asyncio.run(call_services(event)))

    with box.running():
        wait_until(lambda: stock.stats.dropped and stock.stats.dead, what="the drop and the dead letter")

    assert sorted(calls) == ["busy", "closed", "several", "several"]
    assert (stock.stats.dropped, stock.stats.dead) == (1, 1)
