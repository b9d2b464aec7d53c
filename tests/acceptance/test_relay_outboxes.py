"""One relay process serves several outboxes, and a failure of one outbox does not affect the others."""

import shutil
import signal
from pathlib import Path

import pytest
from sqlalchemy import create_engine, make_url, text

from tests.support.cli.endpoints import get
from tests.support.cli.processes import Cli
from tests.support.cli.several_outboxes import by_outbox, configure_relay, sent
from tests.support.cli.shop import Shop
from tests.support.paths import ROOT, python_path

pytestmark = pytest.mark.matrix("each_case")


def sqlite_shop(folder: Path, name: str) -> Shop:
    return Shop.create(f"sqlite:///{folder / name}.db", f"database+sqlite:///{folder / name}.log")


@pytest.mark.long
def test_two_outboxes_have_separate_metrics_and_a_combined_report(cli: Cli, tmp_path: Path) -> None:
    one, two = sqlite_shop(tmp_path, "one"), sqlite_shop(tmp_path, "two")
    with cli.started(*configure_relay(cli, one=one, two=two), "--json") as relay:
        relay.until(lambda: get(relay, "/ready")[0] == 200)
        one.add_events(10)
        two.add_events(20)
        relay.until(lambda: (sent(one), sent(two)) == (10, 20))
        relay.until(lambda: by_outbox(relay, "pillarbox_relay_sent_total") == {"one": 10, "two": 20})
        relay.process.send_signal(signal.SIGTERM)
        result = relay.ended()
    assert (result.code, result.json["sent"]) == (0, 30)
    assert [report["outbox"] for report in result.json["relays"]] == ["one", "two"]


@pytest.mark.long
def test_unavailable_database_does_not_affect_other_outboxes_and_recovers(cli: Cli, tmp_path: Path) -> None:
    one, two = sqlite_shop(tmp_path, "one"), sqlite_shop(tmp_path, "two")
    database = tmp_path / "two.db"
    two.add_events(5)
    shutil.move(database, tmp_path / "away.db")
    with cli.started(*configure_relay(cli, one=one, two=two)) as relay:
        relay.wait_for("the relay waits for the database")
        one.add_events(10)
        relay.until(lambda: sent(one) == 10)
        assert get(relay, "/ready")[0] == 503
        assert get(relay, "/health")[0] == 200
        shutil.move(tmp_path / "away.db", database)
        relay.until(lambda: sent(two) == 5)
        relay.until(lambda: get(relay, "/ready")[0] == 200)


@pytest.mark.long
def test_unavailable_broker_does_not_affect_other_outboxes(cli: Cli, tmp_path: Path) -> None:
    one = sqlite_shop(tmp_path, "one")
    two = Shop(sqlite_shop(tmp_path, "two").database, "amqp://127.0.0.1:1")
    with cli.started(*configure_relay(cli, one=one, two=two)) as relay:
        two.add_events(1)
        one.add_events(10)
        relay.until(lambda: sent(one) == 10)
        relay.until(lambda: by_outbox(relay, "pillarbox_relay_broker_reachable") == {"one": 1, "two": 0})


FAILING_PUBLISHER = """
from pathlib import Path
from tests.support.brokers.memory_publisher import MemoryPublisher
from pillarbox.errors import ConfigError

class Failing(MemoryPublisher):
    def open(self):
        if not Path("fixed").exists():
            raise ConfigError("The certificate is missing.")
"""


@pytest.mark.long
def test_relay_restarts_after_an_error_that_would_end_a_process_with_one_outbox(cli: Cli, tmp_path: Path) -> None:
    (cli.folder / "failing.py").write_text(FAILING_PUBLISHER)
    one = sqlite_shop(tmp_path, "one")
    two = Shop(sqlite_shop(tmp_path, "two").database, "failing:Failing")
    one.add_events(2)
    two.add_events(3)
    command = configure_relay(cli, one=one, two=two)
    with cli.started(*command, "--config", "pillarbox.toml", env={"PYTHONPATH": python_path(ROOT)}) as relay:
        relay.wait_for(".two waits for a restart after an error: [PB-001] The certificate is missing.")
        relay.until(lambda: sent(one) == 2 and "the relay is restarting" in get(relay, "/ready")[1])
        assert get(relay, "/health")[0] == 200
        (cli.folder / "fixed").touch()
        relay.until(lambda: sent(two) == 3)
        restarts = by_outbox(relay, "pillarbox_relay_restarts_total")
    assert restarts["one"] == 0 < restarts["two"]


UNAVAILABLE_FACTORY = """
from pathlib import Path
from tests.support.brokers.memory_publisher import MemoryPublisher

def broker():
    if not Path("fixed").exists():
        raise ConnectionRefusedError("The secret store is unavailable.")
    return MemoryPublisher()
"""


@pytest.mark.long
def test_relay_is_built_once_the_function_that_creates_its_broker_succeeds(cli: Cli, tmp_path: Path) -> None:
    (cli.folder / "factory.py").write_text(UNAVAILABLE_FACTORY)
    two = Shop(sqlite_shop(tmp_path, "two").database, "factory:broker")
    two.add_events(3)
    command = configure_relay(cli, one=sqlite_shop(tmp_path, "one"), two=two)
    with cli.started(*command, "--config", "pillarbox.toml", env={"PYTHONPATH": python_path(ROOT)}) as relay:
        relay.wait_for("The secret store is unavailable.")
        (cli.folder / "fixed").touch()
        relay.until(lambda: sent(two) == 3)


@pytest.mark.long
def test_relay_that_cannot_be_built_does_not_affect_other_outboxes(cli: Cli, tmp_path: Path) -> None:
    one = sqlite_shop(tmp_path, "one")
    two = Shop(sqlite_shop(tmp_path, "two").database, "missing_module:publisher")
    one.add_events(2)
    with cli.started(*configure_relay(cli, one=one, two=two), "--config", "pillarbox.toml") as relay:
        relay.wait_for("outbox two has no relay until this process is restarted: [PB-051]")
        relay.until(lambda: sent(one) == 2)
        assert (get(relay, "/health")[0], get(relay, "/ready")[0]) == (200, 503)
        relay.process.send_signal(signal.SIGTERM)
        assert relay.ended().code == 3


@pytest.mark.long
def test_each_postgres_schema_can_have_its_own_outbox(cli: Cli, tmp_path: Path, postgres_url: str) -> None:
    shops = {}
    for name in ("tenant_a", "tenant_b"):
        engine = create_engine(postgres_url)
        with engine.begin() as connection:
            connection.execute(text(f"CREATE SCHEMA {name}"))
        engine.dispose()
        url = make_url(postgres_url).update_query_dict({"options": f"-csearch_path={name}"})
        shops[name] = Shop.create(
            url.render_as_string(hide_password=False), f"database+sqlite:///{tmp_path / name}.log"
        )
    with cli.started(*configure_relay(cli, **shops)) as relay:
        shops["tenant_a"].add_events(10)
        shops["tenant_b"].add_events(20)
        relay.until(lambda: (sent(shops["tenant_a"]), sent(shops["tenant_b"])) == (10, 20))


@pytest.mark.long
def test_each_mysql_database_can_have_its_own_outbox(
    cli: Cli, tmp_path: Path, mysql_url: str, mariadb_url: str
) -> None:
    shops = {
        "one": Shop.create(mysql_url, f"database+sqlite:///{tmp_path}/one.log"),
        "two": Shop.create(mariadb_url, f"database+sqlite:///{tmp_path}/two.log"),
    }
    with cli.started(*configure_relay(cli, **shops)) as relay:
        for shop in shops.values():
            shop.add_events(10)
        relay.until(lambda: all(sent(shop) == 10 for shop in shops.values()))


@pytest.mark.long
def test_each_outbox_has_its_own_relay_and_metrics(cli: Cli, tmp_path: Path) -> None:
    one, two = sqlite_shop(tmp_path, "one"), sqlite_shop(tmp_path, "two")
    with cli.started(*configure_relay(cli, one=one, two=two)) as relay:
        relay.until(lambda: get(relay, "/ready")[0] == 200)
        assert get(relay, "/metrics")[1].count("pillarbox_relay_live{") == 2
        one.add_events(10)
        two.add_events(10)
        relay.until(lambda: (sent(one), sent(two)) == (10, 10))


@pytest.mark.long
def test_until_empty_reports_the_totals_of_all_outboxes(cli: Cli, tmp_path: Path) -> None:
    one, two = sqlite_shop(tmp_path, "one"), sqlite_shop(tmp_path, "two")
    one.add_events(3)
    two.add_events(4)
    command = configure_relay(cli, one=one, two=two)
    result = cli.run(command[0], "--until-empty", "--json")
    assert (result.code, result.json["sent"], result.json["remaining"]) == (0, 7, 0)


@pytest.mark.long
@pytest.mark.parametrize(
    ("table", "message"),
    [
        ('[outboxes.shop]\nbroker = "database+sqlite:///x"', "outboxes.shop.database"),
        ('[outboxes.shop]\ndatabse = "sqlite:///x"', "Did you mean"),
        ('[outboxes."Big Shop"]\ndatabase = "sqlite:///x"', "outboxes"),
        ('[outboxes]\nshop = "sqlite:///x"', "below a line [outboxes.shop]"),
        ('[outboxes.shop]\ndatabase = "sqlite:///x"', "No broker is given"),
        ('[outboxes.shop]\ndatabase = "nonsense"\nbroker = "database+sqlite:///x"', "PB-002"),
    ],
)
def test_invalid_outboxes_section_is_rejected_at_startup(cli: Cli, table: str, message: str) -> None:
    (cli.folder / "pillarbox.toml").write_text(table)
    result = cli.run("relay")
    assert result.code == 3, result.err
    result.assert_stderr(message)


@pytest.mark.long
def test_outboxes_can_be_named_in_the_environment_and_are_shown_masked(cli: Cli) -> None:
    env = {
        "PILLARBOX_OUTBOXES__SHOP__DATABASE": "mysql://app:s3cret@db/shop",
        "PILLARBOX_OUTBOXES__SHOP__BROKER": "amqp://mq",
    }
    result = cli.run("config", "show", env=env)
    assert result.code == 0, result.err
    assert "outboxes.shop.database" in result.out
    assert "mysql://app:***@db/shop" in result.out
    assert "Unknown" not in result.err
    assert "s3cret" not in result.out + result.err
