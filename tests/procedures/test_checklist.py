"""Follow docs/operations/checklist.md for a service that only consumes from RabbitMQ."""

import re
from pathlib import Path

import pytest
from sqlalchemy import MetaData, NullPool, create_engine, inspect

from pillarbox import tables
from pillarbox.db.schema import outbox_metadata
from tests.support.cli.processes import Cli
from tests.support.cli.rabbitmq_service import APP, APPLICATION, Service
from tests.support.cli.shop import Shop
from tests.support.paths import ROOT

CHECKLIST = (ROOT / "docs/operations/checklist.md").read_text(encoding="utf-8")
DEPLOYMENT = (ROOT / "docs/operations/deployment.md").read_text(encoding="utf-8")


def read_init_arguments() -> list[str]:
    (command,) = re.findall(r"each consuming service runs `pillarbox (init[^`]*)`", DEPLOYMENT)
    return command.split()


def test_the_checklist_gives_a_service_that_only_consumes_only_the_inbox() -> None:
    assert 'give `init` the option `--part inbox`, or `tables` the argument `parts=["inbox"]`' in CHECKLIST
    assert read_init_arguments() == ["init", "--part", "inbox"]


@pytest.mark.long
def test_that_service_gets_its_queue_and_every_event_without_outbox_tables(
    postgres_url: str, rabbitmq_url: str, sqlite_url: str, tmp_path: Path
) -> None:
    cli = Cli(tmp_path)
    broker = f"{rabbitmq_url}?declare=classic"
    engine = create_engine(postgres_url, poolclass=NullPool)

    # The service's own migrations create the inbox, and `init` creates its queue.
    metadata = MetaData()
    tables(metadata, parts=["inbox"])
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE handled (consumer TEXT, source TEXT, n INTEGER)")

    application = APPLICATION.format(database=postgres_url, broker=broker, consumers=[("stock", "orders")])
    (tmp_path / "shop.py").write_text(application)
    assert cli.run(*APP, *read_init_arguments()).code == 0
    assert set(inspect(engine).get_table_names()).isdisjoint(outbox_metadata.tables)

    # Another service publishes before the consumer has ever run.
    Service(cli, Shop.create(sqlite_url, broker), rabbitmq_url).add(*["order.created"] * 10)
    assert cli.run("relay", "--database", sqlite_url, "--broker", broker, "--until-empty").code == 0

    def read_handled() -> list[int]:
        with engine.connect() as connection:
            return list(connection.exec_driver_sql("SELECT n FROM handled ORDER BY n").scalars())

    with cli.started(*APP, "run") as running:
        running.until(lambda: read_handled() == [*range(10)], timeout=60)
        status = cli.run(*APP, "status")
        assert status.code == 0, status.out + status.err
