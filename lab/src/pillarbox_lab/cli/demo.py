"""`pillarbox demo`: orders and stock, with processes killed on the way, and the count of what went wrong."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import AsJson, option
from pillarbox_lab.cli.check_servers import check_broker, checked_database


class Only(StrEnum):
    """Which ways of sending are run."""

    ALL = "all"
    OUTBOX = "outbox"
    NAIVE = "naive"


def demo(
    only: Annotated[Only, option("--only", "outbox, or the naive ways it is compared with.")] = Only.ALL,
    database: Annotated[str | None, option("--database URL", "A server to make pillarbox_lab_ databases on.")] = None,
    broker: Annotated[
        str | None, option("--broker URL", "kafka:// or amqp://, for pillarbox_lab_ destinations.")
    ] = None,
    orders: Annotated[int, option("--orders N", "How many orders are placed.", min=1, max=100_000)] = 1000,
    kills: Annotated[int, option("--kills N", "How often each process is killed.", min=0, max=20)] = 3,
    seed: Annotated[int, option("--seed N", "Decides which orders fail and where the kills strike.")] = 7,
    web: Annotated[bool, option("--web", "Instead: a shop in which things go wrong, and the page.")] = False,
    json: AsJson = False,
) -> None:
    """Run a demo shop while its processes are killed.

    Needs no server. Neither file nor environment is read, so that no real database is ever met by accident.
    """
    from pillarbox_lab.demo import run, run_with_page
    from pillarbox_lab.demo.options import DemoOptions

    if web and (broker or json):
        raise typer.BadParameter("not together with --broker or --json", param_hint="--web")
    server = checked_database(database) if database else None
    if broker and not broker.startswith("embedded:"):
        check_broker(broker)
    options = DemoOptions(
        only=only.value, database=server, broker=broker, orders=orders, kills=kills, seed=seed, json=json
    )
    code = run_with_page(options) if web else run(options)
    if code != ExitCode.OK:
        raise typer.Exit(code)
