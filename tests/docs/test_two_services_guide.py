"""The files and commands of the guide "Connect two services with MySQL and Kafka" work as it says."""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import NullPool, create_engine, text

from tests.support.cli.processes import Cli, Started, environment
from tests.support.databases.tls import certificates, mysql_with_tls  # noqa: F401 - fixtures
from tests.support.docs.guides import GUIDES, write_files
from tests.support.servers.kafka_broker import PASSWORD, KafkaBroker

pytestmark = pytest.mark.services

GUIDE = (GUIDES / "two-services.md").read_text(encoding="utf-8")


class Reader:
    """Runs the guide's commands in their order."""

    def __init__(self, folder: Path, mysql_url: str, kafka: KafkaBroker) -> None:
        self.folder, self.kafka, self.processes = folder, kafka, ExitStack()
        self.commands = re.findall(r"^\$ ((?:pillarbox|python) .+)", GUIDE, re.M)
        self.admin = create_engine(mysql_url, poolclass=NullPool, isolation_level="AUTOCOMMIT")
        login = mysql_url.partition("://")[2].rpartition("/")[0]
        exports = re.findall(r"^\$ export (\w+)='(.+)'", GUIDE, re.M)
        self.env = {name: url.replace("root:secret@localhost", login) for name, url in exports}
        self.env |= {"BROKER": kafka.url, "PATH": str(Path(sys.executable).parent)}

        (settings,) = re.findall(r"^```toml\n(.*?)^```", GUIDE, re.M | re.S)
        settings = settings.replace("root:secret@localhost", login).replace("kafka://localhost:9092", kafka.url)
        (folder / "services.toml").write_text(settings)

    def run(self, command: str, *, check: bool = True) -> str:
        options: dict[str, Any] = {"cwd": self.folder, "env": environment(self.env), "capture_output": True}
        result = subprocess.run(shlex.split(command), timeout=120, check=False, text=True, **options)
        assert result.returncode == 0 or not check, result.stdout + result.stderr
        return str(result.stdout)

    def run_next(self, count: int = 1, *, check: bool = True) -> str:
        return "".join(self.run(self.commands.pop(0), check=check) for _ in range(count))

    def start(self, command: str) -> Started:
        return self.processes.enter_context(Cli(self.folder).started(*shlex.split(command)[1:], env=self.env))

    def sql(self, statement: str) -> list[Any]:
        with self.admin.connect() as connection:
            result = connection.execute(text(statement))
            return [*result.scalars()] if result.returns_rows else []

    def has_state(self, handled: int, parked: list[str]) -> bool:
        states = self.sql("SELECT state FROM stock.pillarbox_inbox_parked")
        counts = self.sql("SELECT COUNT(applied_at) FROM stock.pillarbox_inbox_event")
        return (counts, sorted(states)) == ([handled], parked)


@pytest.fixture
def reader(request: pytest.FixtureRequest, running_kafka: KafkaBroker, tmp_path: Path) -> Iterator[Reader]:
    write_files("two-services", tmp_path)
    reader = Reader(tmp_path, request.getfixturevalue("mysql_with_tls"), running_kafka)
    for statement in re.findall(r"CREATE DATABASE \w+", GUIDE):
        reader.sql(statement)
    running_kafka.topic("orders", 6)
    with reader.processes:
        yield reader
    running_kafka.allow_nothing()
    running_kafka.delete("orders")


def use_tls_and_least_privileges(reader: Reader, mysql_ca: Path) -> None:
    for user, table in (("orders", "orders.orders"), ("stock", "stock.products")):
        reader.sql(f"CREATE USER {user} IDENTIFIED BY 'secret' REQUIRE SSL")
        reader.sql(f"GRANT SELECT, INSERT, UPDATE ON {table} TO {user}")
        with reader.admin.connect() as connection:
            connection.execute(text(f"USE {user}"))
            for grant in re.findall(r"GRANT [^;]+;", reader.run_next(check=False)):
                connection.execute(text(grant))
    reader.kafka.grant_alice("TOPIC", "orders", "DESCRIBE", "WRITE", "READ", "DESCRIBE_CONFIGS")
    reader.kafka.grant_alice("GROUP", "stock", "READ", "DESCRIBE")
    reader.kafka.grant_alice("BROKER", "kafka-cluster", "DESCRIBE")

    mysql, kafka = re.findall(r"^\S+://stock:secret@.+", GUIDE, re.M)
    mysql = mysql.replace("@db", f"@localhost:{reader.admin.url.port}")
    reader.env["STOCK_DATABASE"] = mysql.replace("/etc/ca.pem", str(mysql_ca))
    reader.env["ORDERS_DATABASE"] = (
        reader.env["STOCK_DATABASE"].replace("stock", "orders").replace("asyncmy", "pymysql")
    )
    kafka = kafka.replace("stock:secret@kafka:9093", f"alice:{PASSWORD}@{reader.kafka.sasl_tls_address}")
    reader.env["BROKER"] = kafka.replace("SHA-512", "SHA-256").replace("/etc/ca.pem", str(reader.kafka.authority.ca))


@pytest.mark.timeout(400)
def test_orders_reach_the_stock_service_in_development_and_in_production(
    reader: Reader, request: pytest.FixtureRequest
) -> None:
    reader.run_next(2)
    reader.start(relay_command := reader.commands.pop(0))
    reader.run_next(2)
    stock = reader.start(stock_command := reader.commands.pop(0))
    stock.until(lambda: reader.has_state(4, []))
    assert sorted(stock.out.splitlines()) == 2 * ["released lamp"] + 2 * ["reserved lamp"]

    reader.run_next()
    stock.until(lambda: reader.has_state(6, ["DEAD", "HELD"]))
    assert "NoResultFound" in reader.run_next()
    reader.run_next(2)
    stock.until(lambda: reader.has_state(8, []))
    assert stock.out.splitlines()[-2:] == ["reserved desk", "released desk"]
    assert reader.run_next().count("handled by stock") == 2
    assert "no heartbeat found" not in reader.run_next()

    use_tls_and_least_privileges(reader, request.getfixturevalue("certificates") / "ca.pem")
    reader.processes.close()
    relay, stock = reader.start(relay_command), reader.start(stock_command)
    reader.run("python orders.py desk lamp")
    stock.until(lambda: reader.has_state(12, []))
    assert "denied" not in relay.err + stock.err
    for service in ("orders", "stock"):
        status = reader.run(f"pillarbox --app {service}:box status")
        assert "stock on orders" in status
        assert "PB-" not in status
    assert reader.sql("SELECT free FROM stock.products") == [100, 100]
    assert not reader.commands
