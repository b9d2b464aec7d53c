"""A child process that runs ``pillarbox run`` with one of the handlers of `bench.stock`."""

from __future__ import annotations

import os
import sys
import time
from typing import Any

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from bench.processes.child import ChildConfig, reply
from pillarbox import ConsumerSettings, ParsedMessage, Pillarbox, Received, cli

RESERVE = text("UPDATE stock SET free = free - 1 WHERE sku = :sku")
RECORD = text("INSERT INTO effect VALUES (:number, :process, :ended_at)")


def main(config: ChildConfig) -> None:
    app = Pillarbox(create_engine(config["database"]), broker=config["broker"])
    name = config["destination"]
    source = f"queue:{name}" if config["broker"].startswith("amqp") else name  # `fresh_broker` has declared the queue.
    consumer = app.consumer(name, sources=[source], settings=ConsumerSettings(**config["settings"]))
    consumer.message_parser(lambda _: ParsedMessage(type="warm-up"))  # for the first records in a Kafka topic
    consumer.ignore("warm-up")
    if config["handler"] == "reserve_sorted":
        consumer.on_batch("order.created")(reserve_sorted)
    else:
        consumer.on("order.created")({"sleep": sleep, "reserve": reserve}[config["handler"]])

    globals()["app"] = app
    sys.argv[1:] = ["--app", f"{__name__}:app", "run", "--log-level", "error"]
    reply("started")
    cli.main()


def sleep(event: Received[Any], session: Session) -> None:
    time.sleep(event.payload["sleep"])
    _record(event, session)


def reserve(event: Received[Any], session: Session) -> None:
    """Run the statement of the handler in the guide to consumers."""
    session.execute(RESERVE, {"sku": event.payload["sku"]})
    _record(event, session)


def reserve_sorted(events: list[Received[Any]], session: Session) -> None:
    for event in sorted(events, key=lambda event: event.payload["sku"]):
        reserve(event, session)


def _record(event: Received[Any], session: Session) -> None:
    session.execute(RECORD, {"number": event.payload["number"], "process": os.getpid(), "ended_at": time.monotonic()})
