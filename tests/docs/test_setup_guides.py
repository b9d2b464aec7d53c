"""The instructions for Alembic, several modules, AWS Lambda, Sentry and the migration bridge work as written."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.databases.revisions import CURRENT
from tests.support.docs.bridge import write_guide
from tests.support.docs.code_blocks import blocks
from tests.support.docs.guides import run_python, write_files
from tests.support.extra_packages import install_packages
from tests.support.paths import ROOT, python_path

# A project with the layout that the development guide describes in a table.
MODULES = {
    "db.py": """
import os
from sqlalchemy import create_engine
from pillarbox import Pillarbox

engine = create_engine(os.environ["DATABASE_URL"])
box = Pillarbox(engine, broker="database")
""",
    "models.py": """
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

class Base(DeclarativeBase):
    pass

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    shipped: Mapped[bool] = mapped_column(default=False)
""",
    "crud.py": """
from db import box
from models import Order
from pillarbox import Event

def create_order(session):
    session.add(order := Order())
    session.flush()
    box.add(session, Event({"id": order.id}, type="order.placed"), to="orders")
""",
    "handlers.py": """
from sqlalchemy.orm import Session
import crud
from db import box
from pillarbox import Received

@box.consumer("dispatch", sources=["orders"]).on("order.placed")
def ship(event: Received, session: Session):
    session.get(crud.Order, event.payload["id"]).shipped = True
""",
    "main.py": """
from fastapi import FastAPI
from sqlalchemy.orm import Session
import crud, handlers
from db import engine, box

app = FastAPI(lifespan=box.lifespan)

@app.post("/orders")
def place_order():
    with Session(engine) as session, session.begin():
        crud.create_order(session)
""",
}


def create_project(folder: Path, url: str, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write the modules, follow the Alembic guide, and return the generated migration."""
    monkeypatch.setenv("DATABASE_URL", url)
    write_files("fastapi", folder)
    for name, code in MODULES.items():
        (folder / name).write_text(code)
    run_python(folder, "-m", "alembic", "init", "migrations")
    (snippet,) = [code for _, code in blocks(ROOT / "docs/operations/checklist.md") if "target_metadata" in code]
    metadata, configure = re.split(r"# Further down.*\ncontext.configure\(", snippet)
    for name, old, new in (
        ("migrations/env.py", "connection=connection, target_metadata=target_metadata", configure.rstrip(")\n")),
        ("migrations/env.py", "target_metadata = None", metadata),
        ("alembic.ini", "driver://user:pass@localhost/dbname", url.replace("%", "%%")),
    ):
        assert old in (folder / name).read_text()
        (folder / name).write_text((folder / name).read_text().replace(old, new))
    run_python(folder, "-m", "alembic", "revision", "--autogenerate", "-m", "Add Pillarbox")
    run_python(folder, "-m", "alembic", "upgrade", "head")
    (migration,) = (folder / "migrations" / "versions").glob("*.py")
    assert f"install(op, revision={CURRENT})" in migration.read_text()
    return migration


def test_the_generated_migration_passes_mypy_pyright_and_ty(
    sqlite_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    migration = create_project(tmp_path, sqlite_url, monkeypatch)
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # do not ask the network for a newer version
    for command in (
        [install_packages("recipes") / "bin" / "ty", "check", "--python", sys.prefix],
        [sys.executable, "-m", "pyright", "--pythonpath", sys.executable],
        [sys.executable, "-m", "mypy", "--strict"],
    ):
        result = subprocess.run([*command, migration], cwd=ROOT, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr


LAMBDA = """
import aws, db

request = {
    "version": "2.0", "routeKey": "$default", "rawPath": "/orders", "rawQueryString": "", "headers": {"host": "shop"},
    "requestContext": {"http": {"method": "POST", "path": "/orders", "sourceIp": "127.0.0.1"}},
}
assert [aws.handle_request(request, None)["statusCode"] for _ in range(30)] == [200] * 30
aws.handle_schedule({}, None)
with db.engine.connect() as connection:
    assert connection.exec_driver_sql("SELECT count(*) FROM orders WHERE shipped").scalar() == 30
"""


def test_a_project_with_several_modules_handles_every_event_on_lambda(
    postgres_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_project(tmp_path, postgres_url, monkeypatch)
    monkeypatch.setenv("PYTHONPATH", python_path(install_packages("recipes")))
    run_python(tmp_path, "-c", LAMBDA)


SENTRY = """
from pillarbox import Event, FailurePolicy, Pillarbox, RetryPolicy, sqlite_engine
from services.waiting import wait_until

reports = []
sentry_sdk.get_client().transport.capture_envelope = lambda envelope: reports.append(envelope.get_event())
box = Pillarbox(sqlite_engine("sqlite:///shop.db"), broker="database", run_relay=True, run_consumers=True)
box.install()
stock = box.consumer("stock", sources=["orders"], failures=FailurePolicy(retry=RetryPolicy(base=0.05)))

@stock.on("order.placed")
def reserve(event):
    return 1 / 0

with box.database.begin() as connection:
    box.add_all(connection, [Event({}, type="order.placed") for _ in range(10)], to="orders")
with box.running():
    wait_until(lambda: stock.stats.retried >= 30)
(report,) = filter(None, reports)
(exception,) = report["exception"]["values"]
print(sentry_sdk.VERSION[0], report["level"], exception["type"], exception["stacktrace"]["frames"][-1]["function"])
"""


@pytest.mark.parametrize("version", [2, 3])
def test_sentry_gets_one_report_while_a_handler_keeps_failing(
    version: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (setup,) = [code for _, code in blocks(ROOT / "docs/operations/monitoring.md") if "sentry_sdk" in code]
    monkeypatch.setenv("SENTRY_DSN", "http://key@127.0.0.1:9/1")
    monkeypatch.setenv("PYTHONPATH", python_path(ROOT))
    if version == 2:
        setup = "import sentry_sdk; sentry_sdk.init()"
        monkeypatch.setenv("PYTHONPATH", python_path(install_packages("recipes"), ROOT))
    assert f"{version} error ZeroDivisionError reserve\n" in run_python(tmp_path, "-c", setup + SENTRY)


TEXT_PAYLOAD = """
from sqlalchemy import Text
from legacy import old_outbox
old_outbox.c.payload.type = Text()

from bridge import move_events
from pillarbox import install, relay_for, sqlite_engine
from tests.support.brokers.memory_publisher import MemoryPublisher

install(engine := sqlite_engine("sqlite:///shop.db"))
old_outbox.create(engine)
with engine.begin() as connection:
    connection.execute(old_outbox.insert().values(event_type="paid", status="PENDING", payload='{"total": 1.10}'))
    move_events(connection)
relay_for(engine, publisher := MemoryPublisher()).run(until_empty=True)
print([(message.payload, message.content_type) for message in publisher.arrived])
"""


def test_the_bridge_publishes_a_text_payload_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", python_path(ROOT))
    write_guide(tmp_path, {"Event(envelope,": 'Event(payload.encode(), content_type="application/json",'})
    assert """[(b'{"total": 1.10}', 'application/json')]""" in run_python(tmp_path, "-c", TEXT_PAYLOAD)
