"""Consumers on a chosen broker and database, with synchronous or async handlers."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import install
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from tests.support.brokers.any_broker import open_broker
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.consumer.async_harness import AsyncConsumerHarness

_ASYNC_DRIVERS = {"postgresql": "postgresql+asyncpg", "mysql": "mysql+aiomysql"}

on_both_databases = pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
with_both_kinds_of_workers = pytest.mark.parametrize("is_async", [False, True], ids=["threads", "async"])
on_three_brokers = pytest.mark.parametrize(
    "broker",
    [
        "database",
        pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.long]),
        pytest.param("rabbitmq", marks=pytest.mark.long),
    ],
)


def make_engine(url: str, *, is_async: bool, **options: Any) -> Any:
    parsed = make_url(url)
    if is_async:
        return create_async_engine(parsed.set(drivername=_ASYNC_DRIVERS[parsed.get_backend_name()]), **options)
    return create_engine(parsed, **options)


@contextmanager
def open_harness(request: pytest.FixtureRequest, url: str, broker: str, *, is_async: bool) -> Iterator[ConsumerHarness]:
    engine = create_engine(url, poolclass=NullPool)
    install(engine)
    with closing(DatabaseUnderTest(url)) if broker == "database" else open_broker(request, broker) as under_test:
        if is_async:
            yield AsyncConsumerHarness(under_test, engine, make_engine(url, is_async=True))
        else:
            yield ConsumerHarness(under_test, engine)
