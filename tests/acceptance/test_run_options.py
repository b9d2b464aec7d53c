"""Every option of `pillarbox run` takes effect, and `run`, `consume` and `Consumer.run()` stop in the same way."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable
from typing import Any, TypeVar

import pytest
from typer.main import get_command

from pillarbox import relay_for
from pillarbox.cli.app import make_app
from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, get
from tests.support.cli.processes import Cli, environment
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER

APP = """
import os, signal, threading, time
from sqlalchemy.orm import Session
from pillarbox import ConsumerSettings, FailurePolicy, Pillarbox, Received, RetryPolicy
from pillarbox.core.consumer.consumer import runtime_of

pillarbox = Pillarbox({database!r}, broker="database")
failures = FailurePolicy(retry=RetryPolicy(max_attempts=1))
stock = pillarbox.consumer("stock", sources=["orders"], settings=ConsumerSettings({settings}), failures=failures)
eight_handlers = threading.Barrier(8, timeout=20)

def stop_the_clock_of_signals():
    from pillarbox.support.process import signals
    signals.time = type("Clock", (), dict(monotonic=lambda: 0.0, sleep=time.sleep))

def press_ctrl_c():
    os.kill(os.getpid(), signal.SIGINT)
    while not runtime_of(stock).stop_flag.is_set():
        time.sleep(0.01)

@stock.on("order.created")
def handle(event: Received, session: Session) -> None:
    {handler}

{more}
"""
ENV = {"PILLARBOX_APP": "shop:pillarbox"}
HANG = "while True: time.sleep(0.01)"
TESTED_OPTIONS: set[str] = set()

T = TypeVar("T")


def proves(*options: str) -> Callable[[T], T]:
    """Mark a test as the proof that these options take effect."""
    TESTED_OPTIONS.update(options)
    return lambda test: test


@pytest.fixture
def shop(postgres_url: str) -> Shop:
    return Shop.create(postgres_url, "database")


def prepare(
    cli: Cli, shop: Shop, handler: str = "pass", *, settings: str = "", more: str = "", events: int = 1
) -> None:
    source = APP.format(database=shop.database, settings=settings, handler=handler, more=more)
    (cli.folder / "shop.py").write_text(source)
    shop.add_events(events)


def count_handled(shop: Shop) -> object:
    return shop.rows("SELECT COUNT(*) FROM pillarbox_inbox_event")[0][0]


@pytest.mark.parametrize("command", ["run", "consume"])
def test_each_option_has_a_test(command: str) -> None:
    group: Any = get_command(make_app(command))
    names = {name for parameter in group.commands[command].params for name in parameter.opts}
    assert {name for name in names if name.startswith("--")} == TESTED_OPTIONS


@proves("--workers", "--config", "--until-empty", "--json")
@pytest.mark.long
@pytest.mark.parametrize("source", ["option", "variable", "file"])
def test_an_operator_can_add_workers(cli: Cli, shop: Shop, source: str) -> None:
    prepare(cli, shop, "eight_handlers.wait()", events=8)
    (cli.folder / "incident.toml").write_text("consumer.workers = 8\nrelay.id = 'from-the-file'")
    options = {"option": ["--workers", "8"], "variable": [], "file": ["--config", "incident.toml"]}[source]
    variables = {"PILLARBOX_CONSUMER__WORKERS": "8"} if source == "variable" else {}
    result = cli.run("run", "--until-empty", "--json", *options, env=ENV | variables)
    assert count_handled(shop) == 8, result.err
    assert (result.code, result.json["sent"], result.json["consumers"][0]["applied"]) == (0, 8, 8)
    assert (result.json["relay"] == "from-the-file") == (source == "file")
    result.assert_stderr("consumer stock: workers=8,")


@proves("--handler-timeout", "--log-level")
@pytest.mark.long
def test_a_slow_handler_is_interrupted_and_only_errors_are_logged(cli: Cli, shop: Shop) -> None:
    prepare(cli, shop, HANG, settings=f"handler_timeout={FOREVER}")
    result = cli.run("run", "--until-empty", "--handler-timeout", "0.2", "--log-level", "error", env=ENV)
    assert (result.code, shop.rows("SELECT state FROM pillarbox_inbox_parked")) == (1, [("DEAD",)])
    assert "timed out and is being interrupted" in result.err
    assert "stopped:" not in result.err  # The relay and the consumer log this at the level "info".


@pytest.mark.long
@proves("--shutdown-timeout")
def test_the_shutdown_timeout_applies_to_the_handlers_and_the_relay(cli: Cli, shop: Shop) -> None:
    prepare(cli, shop, "press_ctrl_c(); time.sleep(1)", settings="shutdown_timeout=0.01")
    result = cli.run("run", "--shutdown-timeout", "120", env=ENV | {"PILLARBOX_RELAY__SHUTDOWN_TIMEOUT": "500"})
    assert (result.code, count_handled(shop)) == (0, 1), result.err
    result.assert_stderr("finishing the work in flight, for at most 125 s")  # This includes 5 seconds to disconnect.


@pytest.mark.long
def test_the_shutdown_waits_for_the_consumer_with_the_longest_timeout(cli: Cli, shop: Shop) -> None:
    mail = "pillarbox.consumer('mail', sources=['mails'], settings=ConsumerSettings(shutdown_timeout=1))"
    prepare(cli, shop, "press_ctrl_c()", settings="shutdown_timeout=120", more=f"{mail}.on('mail.sent')(handle)")
    cli.run("run", env=ENV).assert_stderr("finishing the work in flight, for at most 125 s")


@proves("--timeout")
@pytest.mark.long
def test_a_scheduled_run_gives_up_after_its_timeout(cli: Cli, shop: Shop) -> None:
    prepare(cli, shop, more="stock.pause()")
    assert cli.run("run", "--until-empty", "--timeout", "1", env=ENV).assert_stderr("stopped after 1 s").code == 4


@proves("--scheduled-every", "--log-json")
@pytest.mark.long
def test_the_relay_and_the_consumer_record_the_interval_and_log_json(cli: Cli, shop: Shop) -> None:
    prepare(cli, shop)
    result = cli.run("run", "--until-empty", "--scheduled-every", "300", "--log-json", env=ENV)
    assert {json.loads(line)["logger"] for line in result.err.splitlines()} >= {"pillarbox.relay", "pillarbox.consumer"}
    assert shop.rows("SELECT run_interval_seconds FROM pillarbox_state") == [(300,)]
    [(report,)] = shop.rows("SELECT report FROM pillarbox_inbox_consumer")
    assert json.loads(str(report))["interval"] == 300


@pytest.mark.long
@proves("--http")
@pytest.mark.parametrize(("command", "relays"), [("run", 1), ("consume", 0)])
def test_the_probes_cover_everything_that_runs(cli: Cli, shop: Shop, command: str, relays: int) -> None:
    prepare(cli, shop, more="pillarbox.consumer('mail', sources=['orders']).on('order.created')(handle)")
    with cli.started(command, *HTTP_ON_ANY_PORT, env=ENV) as process:
        process.until(lambda: get(process, "/ready")[0] == 200)
        ready = json.loads(get(process, "/ready")[1])
    assert (len(ready["relays"]), [state["consumer"] for state in ready["consumers"]]) == (relays, ["stock", "mail"])


@pytest.mark.long
def test_a_resource_that_cannot_be_opened_ends_the_process_so_that_it_is_restarted(cli: Cli, shop: Shop) -> None:
    prepare(cli, shop, more="stock.add_resource(lambda: open('missing.pem'))")
    result = cli.run("run", env=ENV).assert_stderr("could not be opened", "No such file")
    assert (result.code, count_handled(shop)) == (1, 0)


PROGRAMS = {
    "run": ["-m", "pillarbox", "run"],
    "consume": ["-m", "pillarbox", "consume"],
    "Consumer.run": ["-c", "import shop; shop.stock.run()"],
}
# A signal counts as a copy only within a second, and a busy machine can pause the process for longer than that.
TWO_COPIES = (
    "stop_the_clock_of_signals(); os.kill(os.getpid(), signal.SIGINT); time.sleep(0.1); press_ctrl_c(); time.sleep(0.5)"
)
SECOND_SIGNAL = f"press_ctrl_c(); time.sleep(1.1); press_ctrl_c()\n    {HANG}"


@pytest.mark.long
@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize(
    ("handler", "timeout", "code", "handled"),
    [
        pytest.param(TWO_COPIES, FOREVER, 0, 1, id="a parent forwards a copy"),
        pytest.param(SECOND_SIGNAL, FOREVER, 128 + signal.SIGINT, 0, id="second signal", marks=pytest.mark.long),
        pytest.param(f"press_ctrl_c()\n    {HANG}", 0.1, 1, 0, id="timeout", marks=pytest.mark.long),
    ],
)
def test_ctrl_c_has_the_same_effect_everywhere(
    cli: Cli, shop: Shop, program: str, handler: str, timeout: float, code: int, handled: int
) -> None:
    prepare(cli, shop, handler, settings=f"shutdown_timeout={timeout}")
    relay_for(shop.database, "database").run(until_empty=True)
    command = [sys.executable, *PROGRAMS[program]]
    result = subprocess.run(command, cwd=cli.folder, env=environment(ENV), timeout=60, check=False)
    assert (result.returncode, count_handled(shop)) == (code, handled)


@pytest.mark.long
def test_a_temporary_consumer_is_selected_by_its_name(cli: Cli, sqlite_url: str) -> None:
    Shop.create(sqlite_url, "database")
    more = 'pillarbox.consumer("temporary:cache", sources=["orders"]).on("order.created")(handle)'
    (cli.folder / "shop.py").write_text(APP.format(database=sqlite_url, settings="", handler="pass", more=more))

    finished = cli.run("consume", "temporary:cache", "--until-empty", env=ENV)
    assert (finished.code, "consumer stock" in finished.err) == (0, False), finished.err
