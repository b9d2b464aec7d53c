"""DBOS, with a workflow that has one transaction. The event ID is the workflow's ID, so the writes commit once.

The hand-written consumer's threads start the workflows. That favors DBOS, whose own queue would add work and polling.
"""

from __future__ import annotations

from typing import Any

from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource
from sqlalchemy import Connection, text

from bench.handlers import INSERT, Worker
from bench.handlers.with_hand_written import consume, install, open_writer

__all__ = ["install", "open_writer", "run_worker"]

STATEMENT = text(INSERT)


def run_worker(worker: Worker) -> None:
    record = worker.open_log()
    DBOS(config={"name": "bench", "system_database_url": worker.database, "log_level": "ERROR", "enable_otlp": False})
    datasource = SQLAlchemyDatasource.create(worker.database)

    @datasource.transaction(isolation_level="READ COMMITTED")
    def insert(payload: dict[str, Any]) -> None:
        datasource.sql_session().execute(STATEMENT, {"number": payload["number"]})
        record(payload)

    @DBOS.workflow()
    def workflow(payload: dict[str, Any]) -> None:
        insert(payload)

    def handle(_: Connection, event_id: str, payload: dict[str, Any]) -> None:
        with SetWorkflowID(event_id):
            workflow(payload)

    DBOS.launch()
    consume(worker.database, handle)
