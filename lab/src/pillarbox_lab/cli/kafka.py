"""`pillarbox lab kafka`: what Kafka's idempotence and acknowledgements promise, shown on real brokers."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from pillarbox.cli.command import CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import option


@command()
def kafka(
    context: CommandContext,
    broker: Annotated[
        str | None, option("--broker URL", "kafka://host:port,…: the cluster for retries and sessions.")
    ] = None,
    kafka_via: Annotated[
        str | None, option("--kafka-via A=R,…", "What each broker advertises for the proxies, and where it really is.")
    ] = None,
    kafka_home: Annotated[
        Path | None, option("--kafka-home DIR", "A Kafka distribution, to start brokers that may be killed.")
    ] = None,
    rounds: Annotated[int, option("--rounds N", "Events of each experiment.", min=1, max=1_000)] = 20,
    out: Annotated[Path | None, option("--out DIR", "Keep kafka.json there.")] = None,
) -> Result:
    """Count what Kafka doubles and loses: retries, sessions, and acks when the leader dies.

    What cannot be run here is shown as expected, not run. Exit 1 when something came out otherwise than expected.
    """
    from pillarbox_lab.kafka.runner import run_trials
    from pillarbox_lab.kafka.trial import Trial, as_json, save_trials, table
    from pillarbox_lab.results import make

    def tell(trial: Trial) -> None:
        if trial.ran and not context.json:
            typer.echo(f"{trial.id} {trial.title}: {trial.sentence}", err=True)

    if out is not None:
        make(out)
    trials = run_trials(broker, via=kafka_via, home=kafka_home, events=rounds, show=tell)
    if out is not None:
        save_trials(out, trials)
    code = ExitCode.FAILED if any(one.as_expected is False for one in trials) else ExitCode.OK
    return Result({"experiments": [as_json(one) for one in trials]}, lambda: table(trials), code)
