"""A Flask and a FastAPI application. Each order runs four queries and adds an event, in one transaction.

``POST /relay/start`` and ``/relay/stop`` control the embedded relay, so that all variants use the same process.
"""

from __future__ import annotations

import os
import uuid
from contextlib import ExitStack

from fastapi import FastAPI
from flask import Flask
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import Event, Pillarbox

QUERIES = [text("SELECT count(*) FROM pillarbox_meta")] * 4


class Shop:
    """The part that both applications share."""

    def __init__(self) -> None:
        self.url = os.environ["PILLARBOX_DATABASE"]
        routes = {"order.placed": os.environ["BENCH_DESTINATION"]}
        self.pillarbox = Pillarbox(self.url, broker=os.environ["PILLARBOX_BROKER"], routes=routes)
        self._relay = ExitStack()

    def control_relay(self, action: str) -> str:
        self._relay.close()
        if action == "start":
            self._relay.enter_context(self.pillarbox.running())
        return action


def new_event() -> Event[dict[str, int]]:
    return Event({"total": 1990}, type="order.placed", key=str(uuid.uuid4()))


def create_flask() -> Flask:
    app = Flask(__name__)
    shop = Shop()
    engine = create_engine(shop.url, pool_size=8)
    app.post("/relay/<action>")(shop.control_relay)

    @app.post("/orders")
    def create_order() -> str:
        with engine.begin() as connection:
            for query in QUERIES:
                connection.scalar(query)
            return str(shop.pillarbox.add(connection, new_event()).id)

    return app


def create_fastapi() -> FastAPI:
    app = FastAPI()
    shop = Shop()
    engine = create_async_engine(shop.url, pool_size=8)
    app.post("/relay/{action}")(shop.control_relay)

    @app.post("/orders")
    async def create_order() -> str:
        async with engine.begin() as connection:
            for query in QUERIES:
                await connection.scalar(query)
            return str((await shop.pillarbox.add(connection, new_event())).id)

    return app
