"""Replay the consumer's dead letters while a soak test runs, as an operator would."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from sqlalchemy import Connection, select

from pillarbox.core.inbox.sql import operator_actions
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.schema import inbox_parked
from pillarbox.errors import PillarboxError
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox_lab")

_INTERVAL: Final = 1.0  # seconds
_OPERATOR: Final = operator_actions.Operator("pillarbox lab soak", "the soak test made this event fail")


@contextmanager
def replaying_dead_letters(consumers_url: str, consumer: str) -> Iterator[None]:
    """Replay all dead letters once a second, in a background thread, until the block ends."""
    engine = create_own_engine(consumers_url, pool_size=1, timeouts=Timeouts(connect=2, statement=10))
    stopped = threading.Event()

    def run() -> None:
        while not stopped.wait(_INTERVAL):
            try:
                Transactions(engine).write(partial(_replay, consumer=consumer))
            except PillarboxError as error:  # The database is restarting, or a frozen process has locked a hold.
                _log.info("Could not replay the dead letters: %s", error)

    thread = threading.Thread(target=run, name="dead-letter-replay", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(15)
        engine.dispose()


def _replay(connection: Connection, consumer: str) -> None:
    dead_letters = select(inbox_parked.c.event_id).where(inbox_parked.c.state == "DEAD").limit(100)
    operator_actions.act(connection, consumer, connection.scalars(dead_letters).all(), "replay", _OPERATOR)
