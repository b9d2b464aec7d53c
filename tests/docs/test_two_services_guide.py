"""The files and commands of the guide "Connect two services" work as it says, on PostgreSQL and RabbitMQ."""

import json
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine

from tests.acceptance.processes import Cli, Started, environment
from tests.docs.guides import GUIDES, write_files
from tests.rabbitmq_management import with_api
from tests.servers import fresh_database


@pytest.mark.timeout(300)
def test_orders_reach_two_stock_replicas(postgres_url: str, rabbitmq4_url: str, tmp_path: Path) -> None:
    write_files("two-services", tmp_path)
    commands = re.findall(r"^\$ (?!export)(.+)", (GUIDES / "two-services.md").read_text(encoding="utf-8"), re.M)
    broker = f"{with_api(rabbitmq4_url)}&declare=quorum"
    env = {"STOCK_DATABASE": postgres_url, "BROKER": broker, "PATH": str(Path(sys.executable).parent)}
    stock = create_engine(postgres_url, poolclass=NullPool)

    def run_next(count: int = 1) -> str:
        script = " && ".join(commands.pop(0) for _ in range(count))
        options: dict[str, Any] = {"cwd": tmp_path, "env": environment(env), "capture_output": True, "text": True}
        result = subprocess.run(["/bin/sh", "-c", script], timeout=120, check=False, **options)
        assert result.returncode == 0, result.stdout + result.stderr
        return str(result.stdout)

    def start(command: str) -> Started:
        return stack.enter_context(Cli(tmp_path).started(*shlex.split(command)[1:], env=env))

    def select(sql: str) -> list[Any]:
        with stock.connect() as connection:
            return [*connection.exec_driver_sql(sql).scalars()]

    def has_state(applied: int, parked: list[str]) -> bool:
        states = select("SELECT state FROM pillarbox_inbox_parked WHERE event_type <> 'order.paid' ORDER BY state")
        return (select("SELECT COUNT(*) FROM pillarbox_inbox_event"), states) == ([applied], parked)

    with ExitStack() as stack:
        env["ORDERS_DATABASE"] = stack.enter_context(fresh_database(postgres_url))
        run_next(3)
        assert len(json.loads((tmp_path / "asyncapi.json").read_text())["operations"]) == 3
        start(commands.pop(0))

        run_next(2)
        active = start(consume := commands.pop(0))
        active.until(lambda: has_state(4, []))
        standby = start(consume)
        standby.until(lambda: select("SELECT COUNT(*) FROM pillarbox_inbox_consumer") == [2])
        standby.until(lambda: "order.paid" in str(select("SELECT report FROM pillarbox_inbox_consumer")))
        assert "order.paid" in run_next()

        active.process.kill()
        run_next()
        standby.until(lambda: has_state(6, ["DEAD", "HELD"]))
        assert "NoResultFound" in run_next()
        run_next(2)
        standby.until(lambda: has_state(8, []))
    assert (select("SELECT free FROM products"), select("SELECT sku FROM reservations")) == ([100, 100], [])
    assert not commands
