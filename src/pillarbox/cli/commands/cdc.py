"""`pillarbox cdc …`: Debezium on Kafka Connect sends the outbox, in place of a relay."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command, group
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import option, positive_seconds
from pillarbox.cli.output import counted, table

if TYPE_CHECKING:
    from pillarbox.brokers.consuming import TopicReader
    from pillarbox.cdc.debezium.capture import Capture
    from pillarbox.cdc.debezium.settings import Choices

app = group("Change data capture: let Debezium on Kafka Connect send the events, in place of a relay.")

ConnectUrl = Annotated[str, option("--connect URL", "Kafka Connect's REST interface, e.g. http://connect:8083.")]
Name = Annotated[str | None, option("--name NAME", "Of connector and slot (default: made of the database's name).")]
Untuned = Annotated[bool, option("--untuned", "Keep Debezium's own poll interval, batch and queue sizes.")]
NoPlugin = Annotated[bool, option("--no-plugin", "For workers without our transform: headers differ in form.")]
Overrides = Annotated[list[str] | None, option("--set KEY=VALUE", "A setting of the connector; may be given again.")]


@app.command("plugin")
@command()
def build_plugin(
    given: Given,
    libs: Annotated[Path, option("--libs DIR", "Kafka's jars, e.g. /opt/kafka/libs.")],
    out: Annotated[Path, option("--out DIR", "A folder of the workers' plugin.path.")],
) -> Result:
    """Compile the transform that makes Debezium's headers those of the relay; needs a JDK."""
    from pillarbox.cdc.debezium.plugin import build

    jar = build(libs, out)
    return Result({"jar": jar}, lambda: f"Wrote {jar}; workers load it when they start.")


@app.command("config")
@command(*ONE_OUTBOX, "broker")
def print_config(
    given: Given, name: Name = None, untuned: Untuned = False, no_plugin: NoPlugin = False, overrides: Overrides = None
) -> Result:
    """Print the connector's settings as Kafka Connect takes them, secrets masked; changes nothing."""
    from pillarbox.cdc.debezium.capture import identify
    from pillarbox.cdc.debezium.settings import connector_settings, masked
    from pillarbox.relay_factory import broker_url, open_checked_engine

    choices, config = _choices(untuned, no_plugin, overrides), given.settings()
    with open_checked_engine(config) as engine, engine.connect() as connection:
        events, name = identify(connection, name)
    found = {"name": name, "config": masked(connector_settings(name, events, engine.url, broker_url(config), choices))}
    return Result(found, json.dumps(found, indent=2).splitlines)


@app.command("register")
@command(*ONE_OUTBOX, "broker")
def register(
    given: Given,
    connect: ConnectUrl,
    name: Name = None,
    untuned: Untuned = False,
    no_plugin: NoPlugin = False,
    overrides: Overrides = None,
    snapshot: Annotated[bool, option("--snapshot", "Give up the position; send all that has no receipt.")] = False,
) -> Result:
    """Start or restart the connector and hand the outbox over to it: relays stand by, `add` writes the event alone."""
    from pillarbox.relay_factory import broker_url

    choices = _choices(untuned, no_plugin, overrides)
    with _capture(given, connect, name) as capture:
        capture.register(broker_url(given.settings()), choices, snapshot=snapshot)
    said = f"The connector {capture.name} runs; running applications follow within a minute."
    return Result({"name": capture.name}, lambda: said)


@app.command("status")
@command(*ONE_OUTBOX)
def status(given: Given, connect: ConnectUrl, name: Name = None) -> Result:
    """Show the connector's state, its offset, and how much of the log it still needs."""
    with _capture(given, connect, name) as capture:
        found = capture.status()
    state = found.state
    rows = {
        "connector": found.name,
        "state": f"{state.connector}, task {state.task or 'missing'}, on {state.worker}" if state else "not registered",
        "outbox mode": found.mode,
        "offset": found.offset and json.dumps(found.offset),
        "bytes of log needed": found.log.lost or found.log.behind,
        "ids not settled": found.unsettled,
    }
    return Result(asdict(found), lambda: table((), rows.items()))


@app.command("check")
@command(*ONE_OUTBOX, "broker")
def check(given: Given, connect: ConnectUrl, name: Name = None) -> Result:
    """Check Connect, the database and Kafka, and say what to do. Exit 1 if events do not flow, 7 for warnings."""
    with _capture(given, connect, name) as capture, closing(_open_browser(given)) as browser:
        found = capture.check(browser)
    lines = [line for one in found for line in (f"{one.cause}: {one.message}", f"  fix: {one.fix}")]
    code = ExitCode.OK if not found else ExitCode.FAILED if found[0].fatal else ExitCode.WARNED
    return Result({"problems": [asdict(one) for one in found]}, lambda: lines or "No problems found.", code)


@app.command("settle")
@command(*ONE_OUTBOX, "broker")
def settle(
    given: Given,
    connect: ConnectUrl,
    timeout: Annotated[float, option("--timeout SECONDS", "For it to catch up.", callback=positive_seconds)] = 180,
) -> Result:
    """Write receipts for the events that are found in Kafka, so that they can be pruned. Exit 1 if any is missing."""
    with _capture(given, connect) as capture, closing(_open_browser(given)) as browser:
        settled = capture.settle(browser, timeout)
    return Result({"settled": settled}, lambda: f"Settled {counted(settled, 'event')}.")


@app.command("remove")
@command(*ONE_OUTBOX)
def remove(given: Given, connect: ConnectUrl, name: Name = None) -> Result:
    """Delete the connector with its offset and slot, and go back to polling. What is not settled is sent again."""
    with _capture(given, connect, name) as capture:
        done = capture.remove()
    return Result({"done": done}, lambda: list(done))


@contextmanager
def _capture(given: Given, url: str, name: str | None = None) -> Iterator[Capture]:
    from pillarbox.cdc.debezium.capture import Capture
    from pillarbox.cdc.debezium.connect import Connect
    from pillarbox.db.engines import Timeouts
    from pillarbox.relay_factory import open_checked_engine

    connect = Connect(url)
    with open_checked_engine(given.settings(), timeouts=Timeouts(lock=1)) as engine:  # writers may queue behind it
        yield Capture(engine, connect, name)


def _open_browser(given: Given) -> TopicReader:
    from pillarbox.brokers.registry import topic_reader_class
    from pillarbox.cdc.debezium.settings import bootstrap_servers
    from pillarbox.relay_factory import broker_url

    url = broker_url(given.settings())
    bootstrap_servers(url)  # refuses brokers other than Kafka
    browser = topic_reader_class(url)
    assert browser is not None
    return browser(url, deadline=30.0)


def _choices(untuned: bool, no_plugin: bool, overrides: list[str] | None) -> Choices:
    from pillarbox.cdc.debezium.settings import Choices

    pairs = [one.partition("=") for one in overrides or ()]
    if not all(key and equals for key, equals, _ in pairs):
        raise typer.BadParameter("write KEY=VALUE", param_hint="--set")
    return Choices(not untuned, not no_plugin, {key: value for key, _, value in pairs})
