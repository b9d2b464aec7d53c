"""`pillarbox lab run|list|report`: where a database and a broker disagree, shown on the reader's servers or on none."""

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
from pillarbox_lab.cli.options import KafkaVia, LabBroker, LabDatabase

if TYPE_CHECKING:
    from pillarbox_lab.matrix.schedule import LabOptions
    from pillarbox_lab.model import Run

app = group("Inject faults and count lost and duplicated messages.")

Windows = Annotated[list[str] | None, option("--window ID", "Only this window (W1, B2, …); may be given again.")]
RocketMQ = Annotated[str | None, option("--rocketmq URL", "rocketmq://proxy:8081?broker=host:10911, for S7.")]
Debezium = Annotated[
    Path | None, option("--debezium DIR", "Kafka's libs/ and Debezium in plugins/, for S6d.", resolve_path=True)
]
Strategies = Annotated[
    list[str] | None,
    option("--strategy ID", "Only this way of sending (S1 …) or consuming (C0 …); may be given again."),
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
    kafka_via: KafkaVia = None,
    rounds: Annotated[int, option("--rounds N", "Events of each cell.", min=1, max=1_000)] = 20,
    seed: Annotated[int, option("--seed N", "The same seed strikes in the same order.")] = 7,
    parallel: Annotated[int, option("--parallel N", "Cells that run at a time.", min=1, max=8)] = 2,
    out: Annotated[
        Path | None, option("--out DIR", "Where the report goes (default: a new pillarbox-lab-DATE here).")
    ] = None,
) -> Result:
    """Run the matrix of windows and strategies with real faults; write the report.

    Exit 0 when reality matched what is expected, 1 when something surprised or could not be finished. Needs no server.
    Neither pillarbox.toml nor the environment is read. Ctrl-C keeps what was done.
    """
    from pillarbox_lab.cli.progress import progress
    from pillarbox_lab.cli.views import overview
    from pillarbox_lab.matrix.run import run_lab
    from pillarbox_lab.matrix.schedule import LabOptions
    from pillarbox_lab.report import write
    from pillarbox_lab.results import check, prepare, save_cell, save_run
    from pillarbox_lab.sandboxes import check_name_conflicts, remove_leftovers

    folder = out or Path(time.strftime("pillarbox-lab-%Y%m%d-%H%M%S"))
    options = LabOptions(
        _url(database),
        _broker_url(broker),
        _each(window),
        _each(strategy),
        rounds,
        seed,
        folder,
        kafka_via,
        parallel,
        rocketmq=rocketmq,
        debezium=debezium,
    )
    cells = _cells(options)
    check(folder)
    _reach(options)
    check_name_conflicts(options.database, options.broker)
    # All that may be wrong has been looked at: from here on things are made.
    remove_leftovers(options.database, options.broker)
    prepare(folder)
    save_run(folder, _begun(options))
    with progress(cells) as show:
        done = run_lab(options, lambda one: show(one, keep=lambda cell: save_cell(folder, cell)))
    save_run(folder, done)
    return overview(folder, done, write(folder), _exit_code(done))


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
    """List windows and strategies: what would run, what is expected of it, what is impossible or not run, and why.

    The URLs only tell the kind of servers; nothing is connected to.
    """
    from pillarbox_lab.cli.views import plans_as_dict, plans_view
    from pillarbox_lab.matrix.run import matrix
    from pillarbox_lab.matrix.schedule import LabOptions

    options = LabOptions(_url(database), _broker_url(broker), _each(window), _each(strategy), rocketmq=rocketmq)
    _cells(options)
    plans = matrix(options)
    return Result(plans_as_dict(plans), lambda: plans_view(plans))


@app.command("report")
@command()
def report(
    context: CommandContext,
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="The folder of a run, finished or not.")],
) -> Result:
    """Write the reports of a run again from what it kept, and print its table."""
    from pillarbox_lab.cli.views import overview
    from pillarbox_lab.report import write
    from pillarbox_lab.results import load_run

    found = load_run(folder)
    return overview(folder, found, write(folder))


def _reach(options: LabOptions) -> None:
    """One attempt each. The lab itself has patience with a server that comes back; a mistyped port deserves none."""
    from pillarbox_lab.cli.check_servers import check_broker, checked_database
    from pillarbox_lab.matrix.connector_faults import check_connect_home
    from pillarbox_lab.matrix.run import check_rocketmq

    if options.database is not None:
        checked_database(options.database)
    if options.broker is not None:
        check_broker(options.broker)
    if options.rocketmq is not None:
        check_rocketmq(options.rocketmq)
    if options.debezium is not None:
        check_connect_home(options.debezium)


def _each(ids: list[str] | None) -> tuple[str, ...]:
    """Given ids, each once, spelled as the lab spells them whatever their case."""
    from pillarbox_lab.consumers import WAYS
    from pillarbox_lab.strategies import STRATEGIES
    from pillarbox_lab.windows import WINDOWS

    spelled = [*(one.id for one in WINDOWS), *(one.id for one in STRATEGIES), *(one.id for one in WAYS)]
    known = {one.lower(): one for one in spelled}
    return tuple(dict.fromkeys(known.get(one.lower(), one) for one in ids or ()))


def _url(database: str | None) -> str | None:
    """Refuse what cannot be a database of the lab's before anything is connected to."""
    from pillarbox.errors import InvalidUrlError
    from pillarbox.relay_factory import dialect_name

    if database is not None and dialect_name(database) == "sqlite":
        raise InvalidUrlError("The lab makes its own SQLite files.", fix="Leave --database out, or name a server.")
    return database


def _broker_url(broker: str | None) -> str | None:
    from pillarbox.errors import InvalidUrlError
    from pillarbox.masking import mask_whole_url
    from pillarbox_lab.sandboxes import BROKERS

    scheme = "" if broker is None else broker.partition(":")[0].lower()
    if scheme == "embedded":
        raise InvalidUrlError("The lab makes its own embedded log.", fix="Leave --broker out, or name a server.")
    if broker is not None and scheme not in BROKERS:
        raise InvalidUrlError(
            f"The lab has no broker for {mask_whole_url(broker)}.",
            fix="Give kafka://host:9092 or amqp://host, or none; RocketMQ goes with --rocketmq.",
        )
    return broker


def _cells(options: LabOptions) -> int:
    """How many cells will run; ConfigError where nothing at all is asked for."""
    from pillarbox.errors import ConfigError
    from pillarbox_lab.matrix.run import matrix
    from pillarbox_lab.model import Planned

    plans = matrix(options)
    if not plans:
        raise ConfigError(
            "There is no such cell: W4 and W4r go with ways of consuming (C0 …), the others with those of sending.",
            fix="`pillarbox lab list` shows every cell.",
        )
    return sum(isinstance(plan, Planned) for plan in plans.values())


def _begun(options: LabOptions) -> Run:
    """What is known before the first cell: with it, a run that is killed can be read all the same."""
    from pillarbox_lab.matrix.run import rerun_command
    from pillarbox_lab.model import Run, RunFacts
    from pillarbox_lab.versions import versions

    facts = RunFacts(time.time(), options.seed, options.rounds, versions(), {}, command=rerun_command(options))
    return Run(facts, (), complete=False)


def _exit_code(done: Run) -> ExitCode:
    from pillarbox_lab.report.reading import as_expected

    if not done.complete:
        return ExitCode.INTERRUPTED
    return ExitCode.OK if as_expected(done) else ExitCode.FAILED


app.command("kafka")(lab_kafka.kafka)
app.command("mistakes")(lab_mistakes.mistakes)
app.command("soak")(lab_soak.soak)
