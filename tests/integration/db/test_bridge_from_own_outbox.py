"""The bridge in docs/guides/migrate-from-own-outbox.md keeps each key in order during a rolling deployment."""

import json
import random
import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import Column, Integer, MetaData, Table, create_engine, select, text
from sqlalchemy.orm import sessionmaker

from pillarbox import Event, install
from tests.docs.guides import write_files

KEYS, WRITERS, EVENTS_PER_WRITER = 3, 4, 50
orders = Table(
    "orders", MetaData(), Column("id", Integer, primary_key=True, autoincrement=False), Column("version", Integer)
)


def check_bridge(url: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files("migrate-from-own-outbox", folder)
    monkeypatch.syspath_prepend(folder)
    bridge = runpy.run_path(str(folder / "bridge.py"))
    old_outbox = sys.modules.pop("legacy").old_outbox
    engine = create_engine(url, isolation_level="READ COMMITTED")
    sessions = sessionmaker(engine)

    def write(seed: int) -> None:
        """Even seeds are old processes, and odd seeds are new ones."""
        for order_id in random.Random(seed).choices(range(KEYS), k=EVENTS_PER_WRITER):
            with sessions.begin() as session:
                session.execute(orders.update().where(orders.c.id == order_id).values(version=orders.c.version + 1))
                payload = {"version": session.scalar(select(orders.c.version).where(orders.c.id == order_id))}
                if seed % 2:
                    bridge["add_event"](session, Event(payload, type="changed", key=str(order_id)), "orders")
                else:
                    row = {"type": "changed", "key": str(order_id), "topic": "orders", "payload": payload}
                    session.execute(old_outbox.insert().values(event_id=uuid4(), **row))

    def move() -> int:
        with sessions.begin() as session:
            return int(bridge["move_events"](session))

    try:
        install(engine)
        with engine.begin() as connection:
            old_outbox.create(connection)
            orders.create(connection)
            connection.execute(orders.insert(), [{"id": key, "version": 0} for key in range(KEYS)])
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(write, seed) for seed in range(WRITERS)]
            while not all(writer.done() for writer in writers):
                move()
        for writer in writers:
            writer.result()
        while move():
            pass
        with engine.connect() as connection:
            rows = connection.execute(text("SELECT event_key, payload FROM pillarbox_event ORDER BY id")).all()
    finally:
        engine.dispose()

    assert len(rows) == WRITERS * EVENTS_PER_WRITER
    for key in range(KEYS):
        versions = [json.loads(bytes(payload))["version"] for event_key, payload in rows if event_key == str(key)]
        assert versions == list(range(1, len(versions) + 1))


def test_on_postgresql(postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_bridge(postgres_url, tmp_path, monkeypatch)


def test_on_mysql(mysql_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_bridge(mysql_url, tmp_path, monkeypatch)
