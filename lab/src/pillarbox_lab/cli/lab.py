"""The `pillarbox lab` command group, and its commands `run`, `list` and `report`.

A *strategy* is a way to send or consume events. A *window* is a gap between two steps in which a fault can do harm.
A *cell* tests one strategy in one window. `pillarbox lab list` explains their IDs, such as S1 and W1.

The commands import the lab only when they run, so that `pillarbox --help` stays fast.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import CommandContext, Result, command, group
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import option
from pillarbox_lab.cli import kafka as lab_kafka
from pillarbox_lab.cli import mistakes as lab_mistakes
from pillarbox_lab.cli import soak as lab_soak
from pillarbox_lab.cli.options import KafkaAddressMap, LabBroker, LabDatabase

if TYPE_CHECKING:
    from pillarbox_lab.matrix.schedule import LabOptions
    from pillarbox_lab.model import Run

app = group("Inject faults and count lost and duplicated messages.")

Windows = Annotated[list[str] | None, option("--window ID", "Select a window, such as W1 or B2. Can be repeated.")]
RocketMQ = Annotated[
    str | None,
    option("--rocketmq URL", "The RocketMQ server for strategy S7: rocketmq://proxy:8081?broker=host:10911."),
]
Debezium = Annotated[
    Path | None,
    option(
        "--debezium DIR", "A folder with Kafka's libs/ and Debezium in plugins/, for strategy S6.", resolve_path=True
    ),
]
Strategies = Annotated[
    list[str] | None,
    option("--strategy ID", "Select a sending (S1, …) or consuming (C0, …) strategy. Can be repeated."),
]


@app.command("run")
@command()
def run(
    context: CommandContext,
    window: Windows = None,
    strategy: Strategies = None,
    database: LabDatabase = None,
    broker: LabBroker = None,
    rocketmq: RocketMQ = None,
    debezium: Debezium = None,
    kafka_address_map: KafkaAddressMap = None,
    rounds: Annotated[int, option("--rounds N", "The number of events per cell.", min=1, max=1_000)] = 20,
    seed: Annotated[int, option("--seed N", "The random seed that determines the order of the faults.")] = 7,
    parallel: Annotated[int, option("--parallel N", "The number of cells to run at the same time.", min=1, max=8)] = 2,
    out: Annotated[
        Path | None, option("--out DIR", "The folder for the reports (default: ./pillarbox-lab-DATE).")
    ] = None,
) -> Result:
    """Test each strategy in each failure window with real faults, and write a report.

    Exits with 0 if all results are as expected, and with 1 if a cell has an unexpected result or does not finish.
    Uses SQLite and the database broker by default, and ignores pillarbox.toml and environment variables. If you press
    Ctrl-C, the finished cells are kept.
    """
    from pillarbox_lab.cli.output import progress_display, run_result
    from pillarbox_lab.matrix.run import RunProgress, run_lab
    from pillarbox_lab.matrix.schedule import LabOptions
    from pillarbox_lab.model import CellResult
    from pillarbox_lab.report import write_reports
    from pillarbox_lab.results import check_folder, prepare_folder, save_cell, save_run
    from pillarbox_lab.sandboxes import check_name_conflicts, remove_leftovers

    folder = out or Path(time.strftime("pillarbox-lab-%Y%m%d-%H%M%S"))
    options = LabOptions(
        _validate_database_url(database),
        _validate_broker_url(broker),
        _normalize_ids(window),
        _normalize_ids(strategy),
        rounds,
        seed,
        folder,
        kafka_address_map,
        parallel,
        rocketmq=rocketmq,
        debezium=debezium,
    )
    total_cells = _count_cells(options)
    check_folder(folder)
    _check_servers(options)
    check_name_conflicts(options.database, options.broker)
    # All checks have passed. Nothing has been created or changed before this point.
    remove_leftovers(options.database, options.broker)
    prepare_folder(folder)
    save_run(folder, _empty_run(options))
    with progress_display(total_cells) as display:

        def on_update(update: CellResult | RunProgress) -> None:
            if isinstance(update, CellResult):
                save_cell(folder, update)
            display(update)

        finished_run = run_lab(options, on_update)

    save_run(folder, finished_run)
    return run_result(folder, finished_run, write_reports(folder), _exit_code(finished_run))


@app.command("list")
@command()
def list_cells(
    context: CommandContext,
    database: LabDatabase = None,
    broker: LabBroker = None,
    rocketmq: RocketMQ = None,
    window: Windows = None,
    strategy: Strategies = None,
) -> Result:
    """List the windows, the strategies and the expected result of each cell.

    The URLs only determine the kind of server. This command does not connect to them.
    """
    from pillarbox_lab.cli.output import plans_result
    from pillarbox_lab.matrix.run import plan_matrix
    from pillarbox_lab.matrix.schedule import LabOptions

    options = LabOptions(
        _validate_database_url(database),
        _validate_broker_url(broker),
        _normalize_ids(window),
        _normalize_ids(strategy),
        rocketmq=rocketmq,
    )
    _count_cells(options)  # called only to raise ConfigError if no cell is selected
    return plans_result(plan_matrix(options))


@app.command("report")
@command()
def report(
    context: CommandContext,
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The folder of a finished or interrupted run.")],
) -> Result:
    """Regenerate the reports of an earlier run, and print its results."""
    from pillarbox_lab.cli.output import run_result
    from pillarbox_lab.report import write_reports
    from pillarbox_lab.results import load_run

    return run_result(folder, load_run(folder), write_reports(folder))


def _check_servers(options: LabOptions) -> None:
    """Connect to each server once, so that a mistyped URL fails immediately instead of being retried by the lab."""
    from pillarbox_lab.cli.check_servers import check_broker, check_database
    from pillarbox_lab.matrix.connector_faults import check_connect_home
    from pillarbox_lab.matrix.run import check_rocketmq

    if options.database is not None:
        check_database(options.database)
    if options.broker is not None:
        check_broker(options.broker)
    if options.rocketmq is not None:
        check_rocketmq(options.rocketmq)
    if options.debezium is not None:
        check_connect_home(options.debezium)


def _normalize_ids(ids: list[str] | None) -> tuple[str, ...]:
    """Remove repeated IDs and correct their case, so that `s5` selects `S5`."""
    from pillarbox_lab.consumers import CONSUMER_STRATEGIES
    from pillarbox_lab.strategies import STRATEGIES
    from pillarbox_lab.windows import WINDOWS

    known = {item.id.lower(): item.id for items in (WINDOWS, STRATEGIES, CONSUMER_STRATEGIES) for item in items}
    return tuple(dict.fromkeys(known.get(id_.lower(), id_) for id_ in ids or ()))


def _validate_database_url(database: str | None) -> str | None:
    """Reject a URL that the lab cannot use, without connecting to it."""
    from pillarbox.errors import InvalidUrlError
    from pillarbox.wiring.databases import dialect_name

    if database is not None and dialect_name(database) == "sqlite":
        raise InvalidUrlError("The lab creates its own SQLite files.", fix="Omit --database, or specify a server.")
    return database


def _validate_broker_url(broker: str | None) -> str | None:
    from pillarbox.errors import InvalidUrlError
    from pillarbox.support.text.masking import mask_whole_url
    from pillarbox_lab.sandboxes import BROKER_BY_SCHEME

    scheme = "" if broker is None else broker.partition(":")[0].lower()
    if scheme.partition("+")[0] == "database":
        raise InvalidUrlError("The lab creates its own database broker.", fix="Omit --broker, or specify a server.")

    if broker is not None and scheme not in BROKER_BY_SCHEME:
        raise InvalidUrlError(
            f"The lab does not support the broker {mask_whole_url(broker)}.",
            fix="Use kafka://host:9092 or amqp://host, or omit --broker. For RocketMQ, use --rocketmq.",
        )

    return broker


def _count_cells(options: LabOptions) -> int:
    """Count the selected cells that can run on these servers. Raise ConfigError if no cell is selected."""
    from pillarbox.errors import ConfigError
    from pillarbox_lab.matrix.run import plan_matrix
    from pillarbox_lab.model import Planned

    plans = plan_matrix(options)
    if not plans:
        raise ConfigError(
            "There is no such cell. W4 and W4r need a consuming strategy (C0, …), and the other windows need a sending "
            "strategy (S1, …).",
            fix="`pillarbox lab list` shows every cell.",
        )

    return sum(isinstance(plan, Planned) for plan in plans.values())


def _empty_run(options: LabOptions) -> Run:
    """Create a run without cells. It is saved first, so that the folder is readable even if the lab is killed."""
    from pillarbox_lab.matrix.run import rerun_command
    from pillarbox_lab.model import Run, RunFacts
    from pillarbox_lab.versions import collect_versions

    facts = RunFacts(time.time(), options.seed, options.rounds, collect_versions(), {}, command=rerun_command(options))
    return Run(facts, (), complete=False)


def _exit_code(finished_run: Run) -> ExitCode:
    from pillarbox_lab.report.analysis import as_expected

    if not finished_run.complete:
        return ExitCode.INTERRUPTED
    return ExitCode.OK if as_expected(finished_run) else ExitCode.FAILED


app.command("kafka")(lab_kafka.kafka)
app.command("mistakes")(lab_mistakes.mistakes)
app.command("soak")(lab_soak.soak)
