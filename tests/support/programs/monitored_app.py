"""The programs that test_monitoring_tools.py runs under a monitoring tool. Each prints its result as JSON."""

import json
import os
import sys
import threading
import time
from typing import Any

import psycopg
import pymysql
from sqlalchemy import Engine, create_engine, exc, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import Event, Outbox, Pillarbox, Received, install
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.connections.listener import subscribe
from pillarbox_lab.proxy import FaultProxy
from services.waiting import wait_until

spans: list[str] = []


def collect_opentelemetry_spans() -> None:
    from opentelemetry.sdk.trace import SpanProcessor
    from opentelemetry.trace import get_tracer_provider

    class Collect(SpanProcessor):
        def on_end(self, span: Any) -> None:
            position = "child" if span.parent else "root"
            spans.append(f"{position} {span.name} {dict(span.attributes)} in {threading.current_thread().name}")

    get_tracer_provider().add_span_processor(Collect())


def collect_ddtrace_spans() -> None:
    from ddtrace.trace import TraceFilter, tracer
    from recipe import DropPolling

    class Collect(TraceFilter):
        def process_trace(self, trace: Any) -> None:
            spans.extend(f"{span.name} {span.resource} in {threading.current_thread().name}" for span in trace)

    tracer.configure(trace_processors=[DropPolling(), Collect()])


def count_spans(tool: str, url: str, broker: str, source: str) -> dict[str, list[str]]:
    """Return the spans of one event, and those of an idle period that includes a pruning run."""
    collect_ddtrace_spans() if tool == "ddtrace" else collect_opentelemetry_spans()
    writer = create_engine(url.replace("asyncpg", "psycopg"))
    install(writer)
    pillarbox = Pillarbox(create_async_engine(url) if "asyncpg" in url else writer, broker=broker, run_consumers=True)
    consumer = pillarbox.consumer(f"stock-{os.getpid()}", sources=[source])

    def handle(event: Received[dict[str, int]], session: Session) -> None:
        session.execute(text("SELECT 1 AS in_handler"))

    async def handle_async(event: Received[dict[str, int]], session: AsyncSession) -> None:
        await session.execute(text("SELECT 1 AS in_handler"))

    consumer.on("order.placed")(handle_async if "asyncpg" in url else handle)
    with pillarbox.running():
        wait_until(lambda: consumer.health().ready, 60)
        with writer.begin() as connection:
            Outbox().add(connection, Event({"total": 1}, type="order.placed", key="1"), to=source)
        wait_until(lambda: consumer.stats.acknowledged and pillarbox.relay.stats.sent, 60)
        count = len(spans)
        time.sleep(65)
        assert consumer.health().ready
        return {"event": spans[:count], "idle": spans[count:]}


def engine_with_creator(url: str, connect_to_postgres: Any = None) -> Engine:
    parsed = make_url(url)
    login = {"host": parsed.host, "port": parsed.port, "user": parsed.username, "password": parsed.password or ""}
    if parsed.get_backend_name() == "mysql":
        return create_engine("mysql+pymysql://", creator=lambda: pymysql.connect(database=parsed.database, **login))
    connect = connect_to_postgres or psycopg.connect
    return create_engine("postgresql+psycopg://", creator=lambda: connect(dbname=parsed.database, **login))


def use_creator(url: str, connect_to_postgres: Any = None) -> str:
    """Wait for a notification, and for the timeout of a frozen server. Return the module of the connection's class."""
    if url.startswith("postgresql"):
        application, payloads = engine_with_creator(url, connect_to_postgres), set[str]()
        with subscribe(application, "'orders'", payloads.update) as subscription:
            wait_until(lambda: subscription.channel, 20)
            with application.begin() as connection:
                connection.exec_driver_sql("NOTIFY orders, 'new'")
            wait_until(lambda: payloads, 20)
        application.dispose()
    with FaultProxy("127.0.0.1", make_url(url).port) as proxy:
        application = engine_with_creator(proxy.through(url), connect_to_postgres)
        with create_own_engine(application, timeouts=Timeouts(statement=1)).connect() as connection:
            module = type(connection.connection.dbapi_connection).__module__
            proxy.drop_responses()
            try:
                connection.exec_driver_sql("SELECT 1")
            except exc.OperationalError:
                return module
    raise AssertionError("the frozen server answered")


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](*sys.argv[2:])))
