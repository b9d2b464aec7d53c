"""Invalid input produces an error with a code and a fix, a specific exit code, and no traceback.

Each kind of error is tested once with a real process. The other commands and servers run in the test process.
"""

from collections.abc import Callable
from pathlib import Path

import pytest
from sqlalchemy import make_url

from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.schema import SCHEMA_VERSION
from tests.support.cli.processes import Cli, Inline
from tests.support.cli.shop import Shop
from tests.support.paths import python_path

CLOSED_PORT = "127.0.0.1:1"
NEEDS_TABLES = (["status"], ["relay", "--until-empty"], ["failures", "list"], ["failures", "replay", "--all"])
NEEDS_DATABASE = (*NEEDS_TABLES, ["init"])
WithoutPackages = Callable[..., dict[str, str]]


@pytest.fixture
def without_packages(tmp_path: Path) -> WithoutPackages:
    """Return a function that builds an environment in which the given packages cannot be imported."""

    def environment(*modules: str) -> dict[str, str]:
        folder = tmp_path / "site"
        folder.mkdir(exist_ok=True)
        (folder / "sitecustomize.py").write_text(
            "import sys\n"
            "class Absent:\n"
            "    def find_spec(self, name, path=None, target=None):\n"
            f"        if name.split('.')[0] in {modules!r}:\n"
            "            raise ModuleNotFoundError(f'No module named {name!r}', name=name)\n"
            "sys.meta_path.insert(0, Absent())\n",
            encoding="utf-8",
        )
        return {"PYTHONPATH": python_path(folder)}

    return environment


def with_database(url: str) -> dict[str, str]:
    return {"PILLARBOX_DATABASE": url, "PILLARBOX_BROKER": "database+sqlite:///log.db"}


# URLs and drivers -------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_invalid_database_url_is_rejected(cli: Cli) -> None:
    result = cli.run("status", env=with_database("nonsense"))
    assert result.code == 3
    result.assert_stderr("error [PB-002]", "fix: ")


@pytest.mark.parametrize("command", NEEDS_DATABASE, ids=" ".join)
@pytest.mark.parametrize(
    "url",
    [
        "nonsense",
        "oracle://u:s3cret@h/db",
        "mysql+nosuch://u:s3cret@h/db",
        "mysql://h:x/db",
        "mysql://u:p@ss:w/s3cret@h/db",
    ],
)
def test_a_bad_database_url_is_refused_by_every_command(inline: Inline, command: list[str], url: str) -> None:
    result = inline.run(*command, env=with_database(url))
    assert result.code == 3
    result.assert_stderr("error [PB-00", "fix: ")
    assert "s3cret" not in result.err


@pytest.mark.parametrize("command", NEEDS_DATABASE, ids=" ".join)
@pytest.mark.parametrize("scheme", ["mysql", "postgresql"])
def test_an_unknown_driver_option_is_named_by_every_command(inline: Inline, command: list[str], scheme: str) -> None:
    result = inline.run(*command, env=with_database(f"{scheme}://u:s3cret@{CLOSED_PORT}/db?useSSL=false"))
    assert result.code == 3
    result.assert_stderr("error [PB-002]", "the option 'useSSL'", "fix: ")
    assert "s3cret" not in result.err


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [
        ("replay", "'failures replay'"),
        ("list", "'failures list' or 'effects list' or 'lab list'"),
        ("relai", "'relay'"),
    ],
)
def test_an_unknown_command_suggests_the_intended_one(inline: Inline, name: str, suggestion: str) -> None:
    result = inline.run(name)
    assert result.code == 2
    result.assert_stderr(f"Did you mean {suggestion}?")


@pytest.mark.long
def test_invalid_broker_url_is_rejected(cli: Cli, shop: Shop) -> None:
    result = cli.run("relay", env=shop.env | {"PILLARBOX_BROKER": "ftp://u:s3cret@h"})
    assert result.code == 3
    result.assert_stderr("error [PB-002]", "'ftp'", "kafka")
    assert "s3cret" not in result.err


@pytest.mark.parametrize("url", ["nonsense", "kafka://", "amqp://h:port", "database+"])
def test_broker_url_without_a_valid_address_is_rejected(inline: Inline, shop: Shop, url: str) -> None:
    inline.run("relay", env=shop.env | {"PILLARBOX_BROKER": url}).assert_stderr("error [PB-002]", "fix: ")


@pytest.mark.long
@pytest.mark.parametrize(
    ("url", "module", "install_command"),
    [
        ("mysql://u@h/db", "pymysql", "pip install 'pillarbox[mysql]'"),
        ("postgresql://u@h/db", "psycopg", "pip install 'pillarbox[postgres]'"),
    ],
)
def test_missing_database_driver_error_shows_the_install_command(
    cli: Cli, without_packages: WithoutPackages, url: str, module: str, install_command: str
) -> None:
    result = cli.run("status", env=without_packages(module) | with_database(url))
    assert result.code == 3
    result.assert_stderr("error [PB-003]", install_command)


@pytest.mark.long
@pytest.mark.parametrize(
    ("url", "module", "install_command"),
    [
        ("kafka://h:9092", "confluent_kafka", "pip install 'pillarbox[kafka]'"),
        ("amqp://h", "pika", "pip install 'pillarbox[rabbitmq]'"),
    ],
)
def test_missing_broker_client_error_shows_the_install_command(
    cli: Cli, shop: Shop, without_packages: WithoutPackages, url: str, module: str, install_command: str
) -> None:
    result = cli.run("relay", env=without_packages(module) | shop.env | {"PILLARBOX_BROKER": url})
    assert result.code == 3
    result.assert_stderr("error [PB-003]", install_command)


# Servers ----------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_unreachable_database_is_reported(cli: Cli) -> None:
    result = cli.run("relay", "--until-empty", env=with_database(f"postgresql://u:s3cret@{CLOSED_PORT}/db"))
    assert result.code == 4
    result.assert_stderr("error [PB-004]", CLOSED_PORT, "fix: ")
    assert "s3cret" not in result.err


@pytest.mark.parametrize("command", NEEDS_DATABASE, ids=" ".join)
@pytest.mark.parametrize("scheme", ["mysql", "postgresql"])
def test_unreachable_database_is_reported_by_every_command(inline: Inline, command: list[str], scheme: str) -> None:
    result = inline.run(*command, env=with_database(f"{scheme}://u:s3cret@{CLOSED_PORT}/db"))
    assert result.code == 4
    result.assert_stderr("error [PB-004]", CLOSED_PORT, "fix: ")
    assert "s3cret" not in result.err


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["mysql", "postgres", "mariadb102"], indirect=True)
def test_wrong_database_credentials_are_reported(cli: Cli, database_url: str) -> None:
    wrong = make_url(database_url).set(username="nobody_here", password="s3cret").render_as_string(hide_password=False)
    result = cli.run("init", env=with_database(wrong))
    assert result.code == 6
    result.assert_stderr("error [PB-008]", "fix: ")
    assert "s3cret" not in result.err


@pytest.mark.long
def test_wrong_broker_password_stops_a_relay_that_runs_until_empty(cli: Cli, shop: Shop, rabbitmq_url: str) -> None:
    host = rabbitmq_url.split("@", 1)[1]
    result = cli.run("relay", "--until-empty", env=shop.env | {"PILLARBOX_BROKER": f"amqp://guest:s3cret@{host}"})
    assert result.code == 6
    result.assert_stderr("error [PB-008]", "fix: ")
    assert "s3cret" not in result.err


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "code", "error"),
    [
        (["--database", f"mysql://u:s3cret@{CLOSED_PORT}/x"], 4, "PB-004"),
        (["--broker", f"amqp://u:s3cret@{CLOSED_PORT}"], 4, "PB-005"),
        (["--broker", "ftp://u:s3cret@h"], 3, "PB-002"),
    ],
    ids=str,
)
@pytest.mark.matrix("once")
def test_demo_reports_errors_like_the_other_commands(cli: Cli, options: list[str], code: int, error: str) -> None:
    result = cli.run("demo", "--only", "outbox", "--orders", "1", *options)
    assert result.code == code
    result.assert_stderr(f"[{error}]", "fix: ")
    assert "s3cret" not in result.err


# Tables -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", NEEDS_TABLES, ids=" ".join)
def test_missing_sqlite_file_is_reported_and_not_created(inline: Inline, command: list[str]) -> None:
    result = inline.run(*command, env=with_database("sqlite:///typo.db"))
    assert result.code == 5
    result.assert_stderr("error [PB-006]", "typo.db", "pillarbox init")
    assert not (inline.folder / "typo.db").exists()


@pytest.mark.long
def test_missing_tables_are_reported(cli: Cli, sqlite_url: str) -> None:
    create_own_engine(sqlite_url).connect().close()  # the file exists now
    result = cli.run("relay", "--until-empty", env=with_database(sqlite_url))
    assert result.code == 5
    result.assert_stderr("error [PB-006]", "pillarbox_meta", "pillarbox init")


@pytest.mark.long
def test_a_relay_that_is_started_before_its_tables_and_their_migration_waits_for_them(cli: Cli, shop: Shop) -> None:
    shop.execute("UPDATE pillarbox_meta SET schema_version = 99")
    missing = shop.env | {"PILLARBOX_DATABASE": "sqlite:///later.db"}
    with cli.started("relay", env=shop.env) as relay, cli.started("relay", env=missing) as early:
        relay.wait_for("[PB-007]", 60)
        early.wait_for("[PB-006]", 60)
        assert not (cli.folder / "later.db").exists()
        shop.execute(f"UPDATE pillarbox_meta SET schema_version = {SCHEMA_VERSION}")
        assert cli.run("init", env=missing).code == 0
        for process in (relay, early):
            process.wait_for("acquired partitions", 60)
            process.interrupt()
            assert process.ended().code == 0


@pytest.mark.parametrize("database_name", ["mysql", "mysql57", "mariadb", "postgres"], indirect=True)
def test_missing_tables_and_schema_mismatch_are_reported_on_each_server(inline: Inline, database_url: str) -> None:
    env = with_database(database_url)
    result = inline.run("failures", "list", env=env)
    assert result.code == 5
    result.assert_stderr("error [PB-006]", "pillarbox init")

    Shop.create(database_url, "").execute("UPDATE pillarbox_meta SET schema_version = 99")
    result = inline.run("status", env=env)
    assert result.code == 5
    result.assert_stderr("error [PB-007]", "99", "pillarbox init")


# Names ------------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_import_error_in_the_consumer_module_is_reported(cli: Cli) -> None:
    (cli.folder / "broken.py").write_text("\n1 / 0\n", encoding="utf-8")
    result = cli.run("consume", "broken:consumer")
    assert result.code == 3
    result.assert_stderr("error [PB-051]", "ZeroDivisionError", "broken.py:2", "fix: ")


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("nothing", "does not name a module"),
        ("no.such.module:consumer", "No module named 'no'"),
        ("json:missing", "no attribute 'missing'"),
        ("json:dumps", "is a function, not a Consumer"),
    ],
)
def test_invalid_consumer_reference_is_reported(inline: Inline, name: str, message: str) -> None:
    result = inline.run("consume", name)
    assert result.code == 3
    result.assert_stderr("error [PB-051]", message, "fix: ")


def test_incompatible_options_are_usage_errors(inline: Inline) -> None:
    assert inline.run("init", "--dialect", "mysql").assert_stderr("--sql").code == 2
    assert inline.run("relay", "--timeout", "5").assert_stderr("--until-empty").code == 2
