"""Loading settings: flags override the environment, which overrides the file, and mistyped names are reported."""

from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine

from pillarbox import RelaySettings
from pillarbox.errors import ConfigError
from pillarbox.support.config.loading import LoadedConfig, load, setting_keys
from pillarbox.support.config.locations import with_options
from pillarbox.support.config.models import Config, environment_variable
from pillarbox.wiring.relays import new_relay_id


def read(folder: Path, text: str = "", **environ: str) -> LoadedConfig:
    if text:
        (folder / "pillarbox.toml").write_text(text, encoding="utf-8")
    return load({}, environ, folder=folder)


def test_flags_override_the_environment_which_overrides_the_file(tmp_path: Path) -> None:
    (tmp_path / "pillarbox.toml").write_text("[relay]\nbatch = 1\nlease = 100\n[relay.retry]\ncap = 7\n")
    environ = {"PILLARBOX_RELAY__BATCH": "2", "PILLARBOX_RELAY__LEASE": "200", "PILLARBOX_RELAY__RETRY__BASE": "0.5"}

    loaded = load({"relay.batch": 3, "relay.id": None}, environ, folder=tmp_path)

    relay = loaded.config.relay
    assert (relay.batch, relay.lease, relay.retry.cap, relay.retry.base) == (3, 200, 7, 0.5)
    sources = {setting.key: setting.source for setting in loaded.settings()}
    assert sources["relay.batch"] == "flag --batch"
    assert sources["relay.lease"] == "environment PILLARBOX_RELAY__LEASE"
    assert sources["relay.retry.cap"] == f"file {tmp_path / 'pillarbox.toml'}"
    assert sources["relay.id"] == "default"


def test_the_file_may_be_named_by_argument_or_environment(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text("broker = 'kafka://a'")
    (tmp_path / "b.toml").write_text("broker = 'kafka://b'")
    environ = {"PILLARBOX_CONFIG": str(tmp_path / "a.toml")}
    assert load({}, environ, folder=tmp_path).config.broker == "kafka://a"
    assert load({}, environ, file=tmp_path / "b.toml").config.broker == "kafka://b"
    with pytest.raises(ConfigError, match=r"c\.toml cannot be read: No such file"):
        load({}, {}, file=tmp_path / "c.toml")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[relay]\nbacth = 5", "Unknown setting `relay.bacth` in .*Did you mean `relay.batch`"),
        ("databse = 'x'", "Unknown setting `databse` .*Did you mean `database`"),
        ("[zebra]\nx = 1", "Unknown setting `zebra`"),
        ("relay = 5", "`relay` .* must be a table"),
        ("[relay]\nbatch = 'many'", r"`relay.batch` from file .*got 'many'"),
        ("[relay]\nbatch = 0", "`relay.batch` from file .*greater than or equal to 1"),
        ("[relay.retry]\nbase = 70.0\ncap = 60.0", "base .* must not be greater than cap"),
        ("[retention]\nkeep_dead = false", "`retention.keep_dead` from file .*cannot be true or false"),
        ("[log]\nlevel = 'loud'", "`log.level` from file .*'debug', 'info'"),
        ("database = 5", "`database` from file .*must be a URL or an engine"),
        ("broker = ['kafka://a']", "`broker` from file .*must be a URL or a publisher"),
        ("database =", "not valid TOML"),
    ],
)
def test_invalid_file_is_rejected_with_the_setting_and_its_source(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(tmp_path, text)


@pytest.mark.parametrize(
    "values",
    [{"batch": 10_001}, {"lease": float("inf")}, {"max_in_flight_bytes": 0}, {"retry": {"max_attempts": 40_000}}],
)
def test_code_and_configuration_have_the_same_limits(tmp_path: Path, values: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"Invalid setting `(RelaySettings|RetryPolicy)\."):
        RelaySettings(**values)
    with pytest.raises(ConfigError, match=r"Invalid setting `relay\..* from the application"):
        load({}, {}, folder=tmp_path, application={"relay": values})


def test_a_misspelled_argument_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"RelaySettings\.bacth"):
        RelaySettings(bacth=5)


def test_objects_are_listed_without_their_secrets(tmp_path: Path) -> None:
    broker = with_options("kafka://k:9092", {"config": {"sasl.password": "s3cret"}})
    application = {"database": create_engine("postgresql+psycopg://u:s3cret@h/d"), "broker": broker}
    loaded = load({}, {}, folder=tmp_path, application=application)
    assert [setting.value for setting in loaded.settings()[:2]] == ["postgresql+psycopg://u:***@h/d", "kafka://k:9092"]
    assert "s3cret" not in f"{loaded.settings()} {loaded}"


def test_unknown_environment_names_are_warned_about_and_have_no_effect(tmp_path: Path) -> None:
    loaded = read(tmp_path, PILLARBOX_RELAY__BACTH="5", PILLARBOX_TEST_MYSQL="x", PILLARBOX_CONFIG="", HOME="/x")
    assert loaded.warnings == (
        "Unknown environment variable `PILLARBOX_RELAY__BACTH` is ignored. Did you mean `PILLARBOX_RELAY__BATCH`?",
    )
    assert loaded.config == Config()


def test_kubernetes_service_variables_cause_no_warning(tmp_path: Path) -> None:
    service_variables = {
        "PILLARBOX_RELAY_SERVICE_HOST": "10.0.0.7",
        "PILLARBOX_RELAY_SERVICE_PORT": "9464",
        "PILLARBOX_RELAY_SERVICE_PORT_HTTP": "9464",
        "PILLARBOX_RELAY_PORT": "tcp://10.0.0.7:9464",
        "PILLARBOX_RELAY_PORT_9464_TCP_ADDR": "10.0.0.7",
    }
    assert read(tmp_path, **service_variables).warnings == ()
    assert len(read(tmp_path, PILLARBOX_RELAY_PORT="9464").warnings) == 1


def test_trailing_newline_in_a_variable_is_ignored(tmp_path: Path) -> None:
    config = read(tmp_path, PILLARBOX_DATABASE="postgresql://db/shop\n", PILLARBOX_BROKER="\n").config
    assert (config.database, config.broker) == ("postgresql://db/shop", None)


def test_an_empty_variable_counts_as_not_set(tmp_path: Path) -> None:
    assert read(tmp_path, "database = 'sqlite:///a.db'", PILLARBOX_DATABASE="").config.database == "sqlite:///a.db"


def test_passwords_are_masked_in_listed_settings_and_in_errors(tmp_path: Path) -> None:
    loaded = read(tmp_path, PILLARBOX_DATABASE="mysql://u:s3cret@h/d", PILLARBOX_BROKER="amqp://u:s3cret@h")
    assert "s3cret" not in str(loaded.settings())
    with pytest.raises(ConfigError) as raised:
        read(tmp_path, PILLARBOX_RELAY__BATCH="mysql://u:s3cret@h/d")
    assert "s3cret" not in str(raised.value)


def test_every_setting_can_be_given_in_the_environment(tmp_path: Path) -> None:
    values = {"relay.retry.jitter": "false", "log.json_lines": "true", "log.level": "ERROR", "relay.id": "r1"}
    values |= {
        "database": "sqlite://",
        "broker": "database",
        "relay.lease": "50",
        "relay.batch": "9",
        "relay.poll_max": "3",
        "retention.by_consumer": "false",
        "retention.keep_inbox": "90d",
    }
    values |= {
        "relay.retry.max_attempts": "4",
        "relay.retry.cap": "9",
        "relay.retry.base": "2",
    }
    values |= {"relay.keep_order": "false"}
    values |= {
        "retention.by_relay": "false",
        "retention.archive": "table",
        "retention.minimal_row_image": "true",
        "consumer.allow_unknown_members": "true",
        "relay.max_in_flight_bytes": "1048576",
    }
    rest = dict.fromkeys(set(setting_keys()) - set(values), "7")
    loaded = read(tmp_path, **{environment_variable(key): text for key, text in (values | rest).items()})
    assert loaded.warnings == ()
    assert {setting.source.split()[0] for setting in loaded.settings()} == {"environment"}


def test_relay_ids_are_unique_and_fit_their_column() -> None:
    relay_ids = {new_relay_id() for _ in range(100)}
    assert len(relay_ids) == 100
    assert all(len(name) <= 64 and name.isascii() for name in relay_ids)
