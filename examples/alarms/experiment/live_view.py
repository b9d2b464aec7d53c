"""The live view: an HTML page, the state that it polls every second, and its buttons. It serves only localhost."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Literal

import uvicorn
from fastapi import APIRouter, Depends, FastAPI, Header, HTTPException
from fastapi.middleware.trustedhost import TrustedHostMiddleware
from fastapi.responses import FileResponse

from examples.harness.backlog import BacklogMonitor
from pillarbox_lab.ports import free_port
from services.process import wait_until

from .progress import Stage, latency, stages, unnotified
from .system import System

LATEST = """
SELECT device, id, id IN (SELECT id FROM notified)
FROM (SELECT device, id, hot, max(number) FROM reports GROUP BY device), controls WHERE hot AND device < devices
"""


def state(system: System, monitor: BacklogMonitor) -> dict[str, Any]:
    """Return the data that the page displays."""
    ((devices, twice),) = system.simulation_rows("SELECT devices, twice FROM controls")
    ((readings, repeats),) = system.simulation_rows("SELECT readings, repeats FROM counters")
    recent = "SELECT COUNT(*) / 5 FROM readings WHERE at BETWEEN UNIX_TIMESTAMP() - 12 AND UNIX_TIMESTAMP() - 7"
    progress = stages(system) | {"bridge": Stage(readings, 0), "recorder": Stage(system.number(recent), 0)}

    escalated = {key for (key,) in system.rows("SELECT alarm FROM decisions WHERE escalated")}
    hot = {}
    for device, key, notified in system.simulation_rows(LATEST):
        if key in escalated:
            hot[device] = "escalated"
        elif notified:
            hot[device] = "notified"
        else:
            hot[device] = "pending"

    return {
        "devices": devices,
        "hot": hot,
        "processes": {
            name: {**progress[name]._asdict(), "up": process.pid is not None, "restarts": process.starts - 1}
            for name, process in system.processes.items()
        },
        "latency": latency(system, time.time() - 30)._asdict(),
        "unnotified": unnotified(system),
        "repeats": repeats,
        "notified_twice": system.simulation_rows("SELECT count(*) - count(DISTINCT id) FROM notified")[0][0],
        "twice": bool(twice),
        "texts": [
            tuple(row) for row in system.simulation_rows("SELECT at, text FROM texts ORDER BY number DESC LIMIT 4")
        ],
        "rejections": [tuple(row) for row in system.rows("SELECT reason, times, latest FROM rejections")],
        "plot": monitor.plot(last=90),
    }


def _require_custom_header(x_alarms: Annotated[str, Header()]) -> None:
    """Require a custom header to prevent CSRF. Browsers do not let other sites send it."""


def _app(system: System, monitor: BacklogMonitor) -> FastAPI:
    app = FastAPI(openapi_url=None)
    buttons = APIRouter(dependencies=[Depends(_require_custom_header)])
    app.add_middleware(TrustedHostMiddleware, allowed_hosts=["127.0.0.1", "localhost"])
    app.get("/")(lambda: FileResponse(Path(__file__).with_suffix(".html")))
    app.get("/state")(lambda: state(system, monitor))

    @buttons.post("/kill/{name}")
    def kill(name: str) -> None:
        if name not in system.processes:
            raise HTTPException(404, f"unknown process; choose one of {', '.join(system.processes)}")
        if system.kill(name):
            monitor.record_kill(name)

    @buttons.post("/switch/{control}")
    def switch(control: Literal["twice", "storm"], on: bool = True) -> None:
        system.set_controls(**{str(control): on})

    app.include_router(buttons)
    return app


@contextmanager
def serve_live_view(system: System, monitor: BacklogMonitor, port: int | None = None) -> Iterator[str]:
    """Serve the live view for the duration of the block, and yield its URL."""
    port = port or free_port()
    server = uvicorn.Server(uvicorn.Config(_app(system, monitor), port=port, log_config=None, ws="none"))
    thread = threading.Thread(target=server.run, name="live-view", daemon=True)
    thread.start()

    try:
        wait_until(lambda: server.started, 30, f"the live view on port {port}", is_alive=thread.is_alive)
        yield f"http://127.0.0.1:{port}"
    finally:
        server.should_exit = True
        thread.join(10)
