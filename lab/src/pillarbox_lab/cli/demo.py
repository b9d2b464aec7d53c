"""`pillarbox demo`."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import AsJson, option
from pillarbox_lab.cli.check_servers import check_broker, check_database


class Only(StrEnum):
    """The values of `--only`. The naive strategies publish directly, either before or after the commit."""

    ALL = "all"
    OUTBOX = "outbox"
    NAIVE = "naive"


def demo(
    only: Annotated[Only, option("--only", "Run only the outbox, or only the two naive strategies.")] = Only.ALL,
    database: Annotated[str | None, option("--database URL", "Use this database server instead of SQLite.")] = None,
    broker: Annotated[str | None, option("--broker URL", "Use this broker instead of a SQLite file.")] = None,
    orders: Annotated[int, option("--orders N", "Number of orders to place.", min=1, max=100_000)] = 1000,
    kills: Annotated[int, option("--kills N", "Number of times to kill each process.", min=0, max=20)] = 3,
    seed: Annotated[int, option("--seed N", "Random seed for failed orders and kills.")] = 7,
    dashboard: Annotated[bool, option("--dashboard", "Run a shop with staged incidents and its dashboard.")] = False,
    json: AsJson = False,
) -> None:
    """Run a demo shop while its processes are killed.

    The demo needs no server. It ignores pillarbox.toml and the environment, so it cannot reach a real database by
    accident. On a server that you name, it creates and removes its own pillarbox_lab_* databases and topics.
    """
    from pillarbox_lab.demo import run, run_dashboard_tour
    from pillarbox_lab.demo.options import DemoOptions

    if dashboard and (broker or json):
        raise typer.BadParameter("cannot be combined with --broker or --json", param_hint="--dashboard")

    server = check_database(database) if database else None
    if broker == "database":
        broker = None  # None selects the database broker in the demo's own SQLite file
    if broker:
        check_broker(broker)

    options = DemoOptions(
        only=only.value, database=server, broker=broker, orders=orders, kills=kills, seed=seed, json=json
    )
    code = run_dashboard_tour(options) if dashboard else run(options)
    if code != ExitCode.OK:
        raise typer.Exit(code)
