"""An application that configures its process, and records that state at import, in its own code and at exit."""

import atexit
import gc
import json
import logging
import os
import signal
import socket
import sys
import threading
import warnings
from pathlib import Path
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import Session

from pillarbox import Event, Pillarbox, Received, sqlite_engine

logging.basicConfig(filename="application.log", level=logging.INFO, format="%(name)s: %(message)s")
logging.getLogger("pika").setLevel(logging.INFO)
states: dict[str, dict[str, Any]] = {}


def record_state(moment: str) -> None:
    handlers = [handler for handler in logging.root.handlers if moment == "after" or not handler.name]
    states[moment] = {
        "log handlers": [(repr(handler), id(handler.formatter), len(handler.filters)) for handler in handlers],
        "log levels": [logging.getLogger(name).level for name in ("", "pika", "alembic", "sqlalchemy")],
        "logging": repr((logging.lastResort, logging.getLogRecordFactory(), logging.root.manager.disable)),
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count() > 10_000, len(gc.callbacks)),
        "interpreter": (sys.getswitchinterval(), sys.getrecursionlimit(), socket.getdefaulttimeout(), os.getcwd()),
        "hooks": repr((sys.excepthook, sys.unraisablehook, threading.excepthook, warnings.showwarning)),
        "environment": dict(os.environ),
        "signals": [repr(signal.getsignal(number)) for number in sorted(signal.valid_signals())],
    }


@atexit.register
def write_states() -> None:
    record_state("after")
    Path("states.json").write_text(json.dumps(states))


record_state("before")
engine = sqlite_engine("sqlite:///shop.db")
pillarbox = Pillarbox(engine, broker="database")
stock = pillarbox.consumer("stock", sources=["orders"])
handled = threading.Event()


@stock.on("order.placed")
def reserve(event: Received[dict[str, int]], session: Session) -> None:
    logging.getLogger("shop").info("reserved")
    handled.set()


pillarbox.install()
with engine.begin() as connection:
    pillarbox.outbox.add(connection, Event({"total": 1}, type="order.placed"), to="orders")

# Every entry point begins transactions while it works, including those that call no handler.
event.listen(type(engine), "begin", lambda _: record_state(f"in {threading.current_thread().name}"))
