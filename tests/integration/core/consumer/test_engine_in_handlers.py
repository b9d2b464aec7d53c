"""A consumer connects through a copy of the application's engine, which must behave like the original."""

from typing import Any

import pytest
from sqlalchemy import Engine, event, text

from tests.support.consumer import any_driver
from tests.support.consumer.any_driver import Service

driver, database, service = any_driver.driver, any_driver.database, any_driver.service

pytestmark = pytest.mark.parametrize(
    "driver", ["postgres+psycopg", "postgres+asyncpg", "mysql+pymysql", "mysql+asyncmy"], indirect=True
)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("batched", [False, True], ids=["single", "batch"])
def test_listener_on_the_engine_class_sees_each_statement_once(service: Service, batched: bool) -> None:
    statements: list[str] = []

    def record(_connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        statements.append(statement)

    event.listen(Engine, "before_cursor_execute", record)
    try:
        service.consume(service.consumer(lambda session, _: session.execute(text("SELECT 42")), batched=batched))
    finally:
        event.remove(Engine, "before_cursor_execute", record)
    assert statements.count("SELECT 42") == 1


def test_hidden_parameters_stay_out_of_a_dead_letter(service: Service) -> None:
    getattr(service.engine, "sync_engine", service.engine).hide_parameters = True
    query, parameters = text("SELECT 1 FROM missing WHERE card = :card"), {"card": "4242-4242"}
    consumer = service.consumer(
        lambda session, _: session.execute(query, parameters), on_error={Exception: "dead_letter"}
    )
    (dead,) = service.harness.dead_letters(service.consume(consumer))
    assert "parameters hidden" in dead.traceback
    assert "4242-4242" not in dead.error + dead.traceback
