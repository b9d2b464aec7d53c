"""Pillarbox under the real launchers of OpenTelemetry, ddtrace and New Relic. Nothing is exported."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.orm import Session

from pillarbox import Event, FailedEvent, FailurePolicy, Pillarbox, Received, is_background_work, relay_for
from tests.support.brokers.any_broker import open_broker
from tests.support.cli.processes import environment
from tests.support.docs.code_blocks import blocks
from tests.support.extra_packages import install_packages
from tests.support.paths import ROOT, python_path
from tests.support.programs import monitored_app

pytestmark = pytest.mark.timeout(600)

LAUNCHERS = {
    "opentelemetry": ["opentelemetry-instrument"],
    "ddtrace": ["ddtrace-run"],
    "newrelic": ["newrelic-admin", "run-program"],
}
VARIABLES = {
    **{f"OTEL_{signal}_EXPORTER": "none" for signal in ("TRACES", "METRICS", "LOGS")},
    **{f"DD_{name}_ENABLED": "0" for name in ("INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING")},
    "DD_TRACE_AGENT_URL": "http://127.0.0.1:1",
    "DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE": "0",  # See docs/reference/monitoring.md.
    "NEW_RELIC_DEVELOPER_MODE": "true",
    "NEW_RELIC_LICENSE_KEY": "0" * 40,
    "NEW_RELIC_HOST": "127.0.0.1",
}


def run_python(tool: str, folder: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    packages, (launcher, *options) = install_packages("monitoring"), LAUNCHERS[tool]
    command = [sys.executable, packages / "bin" / launcher, *options, sys.executable, *arguments]
    env = environment(VARIABLES | variables | {"PYTHONPATH": python_path(packages, ROOT, folder)})
    result = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=200)
    assert result.returncode == 0, result.stderr[-3000:]
    return result


def run_program(tool: str, folder: Path, *arguments: str) -> Any:
    return json.loads(run_python(tool, folder, monitored_app.__file__, *arguments).stdout)


@pytest.mark.long
@pytest.mark.services
@pytest.mark.parametrize(
    "case",
    [
        "opentelemetry postgres database",
        "opentelemetry asyncpg database",
        "opentelemetry mysql database",
        "opentelemetry sqlite redis",
        "opentelemetry postgres sqs",
        "ddtrace asyncpg database",
        "ddtrace mysql redis",
        "ddtrace postgres kafka",
    ],
)
def test_an_idle_minute_creates_no_trace(request: pytest.FixtureRequest, tmp_path: Path, case: str) -> None:
    tool, database, broker_name = case.split()
    url = request.getfixturevalue(f"{database.replace('asyncpg', 'postgres')}_url")
    url = url.replace("psycopg", "asyncpg") if database == "asyncpg" else url
    (recipe,) = [
        code for note, code in blocks(ROOT / "docs/reference/monitoring.md") if "test_monitoring_tools" in note
    ]
    (tmp_path / "recipe.py").write_text(recipe)

    with open_broker(request, broker_name) as broker:
        route = ("database", "orders") if broker_name == "database" else (broker.broker, broker.new_source())
        spans = run_program(tool, tmp_path, "count_spans", tool, url, *route)

    assert spans["idle"] == []
    queries = [span for span in spans["event"] if "in_handler" in span]
    assert queries
    assert tool == "ddtrace" or all(span.startswith("child") for span in queries)


@pytest.mark.long
def test_opentelemetry_exports_the_logs_of_a_command(tmp_path: Path) -> None:
    application = (ROOT / "tests/acceptance/process_state_app.py").read_text()
    (tmp_path / "shop.py").write_text(re.sub(r"logging.basicConfig.*", "logging.root.setLevel('INFO')", application))
    command = ["-m", "pillarbox", "--app", "shop:pillarbox", "run", "--until-empty", "--log-json"]

    result = run_python("opentelemetry", tmp_path, *command, OTEL_LOGS_EXPORTER="console")

    assert '"body": "reserved"' in result.stdout
    assert '"message": "consumer stock stopped' in result.stderr


@pytest.mark.long
@pytest.mark.parametrize("tool", LAUNCHERS)
def test_a_wrapped_creator_keeps_its_timeout_and_notifications(
    tool: str, postgres_url: str, mysql_url: str, tmp_path: Path
) -> None:
    for url in (postgres_url, mysql_url):
        module = run_program(tool, tmp_path, "use_creator", url)
        assert module.startswith(tool) or tool == "opentelemetry", "the tool did not wrap the connection"


def test_a_creator_with_its_own_connection_class_keeps_its_timeout_and_notifications(postgres_url: str) -> None:
    class ConnectorConnection(psycopg.Connection[Any]):
        pass

    monitored_app.use_creator(postgres_url, ConnectorConnection.connect)


def test_only_the_transactions_of_the_applications_code_are_traced(postgres_url: str) -> None:
    engine, traced = create_engine(postgres_url), list[str]()
    pillarbox = Pillarbox(engine, broker="database")
    pillarbox.install()
    consumer = pillarbox.consumer(
        "stock", sources=["orders"], failures=FailurePolicy(on_error={KeyError: "dead_letter"})
    )
    with engine.begin() as connection:
        pillarbox.outbox.add(connection, Event({}, type="order.placed"), to="orders")

    @consumer.on("order.placed")
    def fail(event: Received[dict[str, int]], session: Session) -> None:
        session.execute(text("SELECT 'handler'"))
        raise KeyError

    @consumer.on_dead_letter
    def report(event: FailedEvent, session: Session) -> None:
        session.execute(text("SELECT 'callback'"))
        consumer.stop()

    def record(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if not is_background_work():
            traced.append(statement)

    event.listen(Engine, "before_cursor_execute", record)
    try:
        relay_for(engine, "database").run(until_empty=True)
        consumer.run()
    finally:
        event.remove(Engine, "before_cursor_execute", record)
        engine.dispose()

    assert {"SELECT 'handler'", "SELECT 'callback'"} <= set(traced)
    assert not [
        statement
        for statement in traced
        if re.search("pillarbox_(?!inbox_)|pillarbox_inbox_consumer|INTO pillarbox_inbox_parked", statement)
    ]
    assert not is_background_work()


def test_every_thread_is_created_as_background_work() -> None:
    sources = (ROOT / "src/pillarbox").rglob("*.py")
    creators = {path.name for path in sources if re.search(r"(?m)^(?!\s*\.\.\.).*\bThread\(", path.read_text())}
    assert creators == {"background_work.py"}, "Use create_thread, so that the thread creates no traces."
