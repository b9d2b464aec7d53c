"""Input for type checkers; never run. Each line that ends in WRONG must be reported, and no other line."""

from dataclasses import dataclass
from typing import Any

import asyncpg
import psycopg
import pymysql
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pillarbox import AsyncInbox, ConsumerSettings, Event, FailurePolicy, Inbox, Pillarbox, Received, event_type
from pillarbox.frameworks.django import Consumer as DjangoConsumer
from pillarbox.frameworks.django import outbox
from pillarbox.frameworks.django import outbox as django_outbox
from pillarbox.testing import OutboxRecorder

# isort: split
from pillarbox import OutBox  # noqa: F401  # WRONG
from pillarbox.testing import FakeClok  # noqa: F401  # WRONG


@event_type("a")
@dataclass
class A:
    n: int


@event_type("b")
@dataclass
class B:
    text: str


box = Pillarbox(create_engine("sqlite://"), broker="database", routes={A: "a"})
name_routes, class_routes = {"a": "a"}, {A: ["a"]}
Pillarbox("sqlite://", broker="database", routes=name_routes)
Pillarbox("sqlite://", broker="database", routes=class_routes)
Pillarbox("sqlite://", broker="database", routes={"a": 1})  # WRONG
stock = box.consumer("stock", sources=["a"], settings=ConsumerSettings(workers=8))
box.consumer("other", sources=["a"], workers=8)  # WRONG
box.consumer("misspelled", sources=["a"], settings=ConsumerSettings(wokers=8))  # WRONG
box.consumer("policy", sources=["a"], failures=FailurePolicy(on_malformed="ignore"))  # WRONG
DjangoConsumer("third", sources=["a"], settings=ConsumerSettings(workers="8"))  # WRONG


@stock.on(A)
def event_first(event: Received[A], session: Session) -> None:
    print(event.payload.n + 1)
    print(event.payload.text)  # WRONG


@stock.on(A)
async def session_first(session: AsyncSession, event: Received[A]) -> None: ...


@stock.on(A)
def raw(event: Received[bytes]) -> None: ...


@stock.on(A)
def plain(event: Received[Any]) -> None: ...


@stock.on("a")
def by_name(*, event: Received[dict[str, int]]) -> None: ...


@stock.on_batch(A)
def batch(events: list[Received[A]], session: Session) -> None: ...


@stock.on(A)  # WRONG
def other_class(event: Received[B]) -> None: ...


@stock.on_batch(A)  # WRONG
def batch_of_other_class(events: list[Received[B]]) -> None: ...


async def add_without_await(session: AsyncSession) -> None:
    box.add(session, Event(A(1)))  # WRONG
    await box.add(session, Event(A(1), aggregate=("a", 1)))


def add_with_drivers(postgres: psycopg.Connection[Any], mysql: pymysql.Connection) -> None:
    print(box.add(postgres, Event(A(1))).id, box.add(mysql, Event(A(1))).id)
    box.add(postgres.cursor(), Event(A(1)))  # WRONG


async def add_with_async_drivers(
    postgres: psycopg.AsyncConnection[Any], direct: asyncpg.Connection, pool: asyncpg.Pool
) -> None:
    print((await box.add(postgres, Event(A(1)))).id, (await box.add(direct, Event(A(1)))).id)
    box.add(postgres, Event(A(1)))  # WRONG
    Inbox("stock").once(postgres, "id")  # WRONG
    async with pool.acquire() as proxy:
        await AsyncInbox("stock").once(proxy, "id")


@stock.on
def annotated(event: Received[A], session: Session) -> None:
    box.add(session, B("b"))
    box.add_all(session, [A(1), Event(B("b"))])
    box.add(session, A("1"))  # WRONG
    box.add(session, {"n": 1})  # WRONG
    print(event.payload.text)  # WRONG


@stock.on_batch(atomic=True)
def annotated_batch(events: list[Received[A]]) -> None: ...


@stock.on  # WRONG
def payload_only(event: A) -> None: ...


annotated(1, Session())  # WRONG
outbox.add(A(1))
outbox.add({"n": 1})  # WRONG


def deliver_without_an_outbox(recorder: OutboxRecorder) -> None:
    recorder.deliver_to(stock, A(1), Event({}, type="b"), to="orders")
    recorder.deliver_to(stock, {"n": 1})  # WRONG


def add_in_django() -> None:
    django_outbox.add(A(1))
    django_outbox.add({"n": 1})  # WRONG
