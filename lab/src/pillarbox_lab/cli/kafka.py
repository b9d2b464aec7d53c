"""`pillarbox lab kafka`: test Kafka's idempotent producer and `acks` settings on real brokers."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from pillarbox.cli.command import CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import option
from pillarbox_lab.cli.options import KafkaAddressMap


@command()
def kafka(
    context: CommandContext,
    broker: Annotated[
        str | None, option("--broker URL", "The cluster for the idempotence experiments: kafka://host:port,….")
    ] = None,
    kafka_address_map: KafkaAddressMap = None,
    kafka_home: Annotated[
        Path | None, option("--kafka-home DIR", "A Kafka distribution from which to start brokers that can be killed.")
    ] = None,
    rounds: Annotated[int, option("--rounds N", "The number of events per experiment.", min=1, max=1_000)] = 20,
    out: Annotated[Path | None, option("--out DIR", "Write kafka.json to this folder.")] = None,
) -> Result:
    """Count the messages that Kafka duplicates or loses after retries, producer restarts and leader failures.

    If you omit an option that an experiment needs, the experiment is skipped and only its expected result is shown.
    Exits with 1 if a result is unexpected.
    """
    from pillarbox_lab.kafka.experiment import Experiment, as_json, render_table, save_experiments
    from pillarbox_lab.kafka.runner import run_experiments
    from pillarbox_lab.results import create_folder

    def print_result(experiment: Experiment) -> None:
        if experiment.ran and not context.json:
            typer.echo(f"{experiment.id} {experiment.title}: {experiment.summary}", err=True)

    if out is not None:
        create_folder(out)

    experiments = run_experiments(broker, via=kafka_address_map, home=kafka_home, events=rounds, on_result=print_result)
    if out is not None:
        save_experiments(out, experiments)

    code = ExitCode.FAILED if any(experiment.as_expected is False for experiment in experiments) else ExitCode.OK
    return Result(
        {"experiments": [as_json(experiment) for experiment in experiments]}, lambda: render_table(experiments), code
    )
