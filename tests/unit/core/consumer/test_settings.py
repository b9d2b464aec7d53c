"""How a consumer's settings are validated, and merged from its code and an operator's file, variables and options."""

from pathlib import Path
from typing import Any

import pytest

from pillarbox import Consumer, ConsumerSettings, Pillarbox
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.errors import ConfigError
from pillarbox.support.config.loading import warn_once


@pytest.fixture(autouse=True)
def _forget_warnings() -> None:
    warn_once.cache_clear()


def make_consumer(**in_code: Any) -> Consumer:
    settings = ConsumerSettings(**in_code)
    return Consumer("stock", database="sqlite://", broker="database", sources=["orders"], settings=settings)


def test_the_string_false_does_not_give_up_the_order() -> None:
    assert runtime_of(make_consumer(competing="false")).settings.competing is False


@pytest.mark.parametrize("argument", [{"run_relay": "false"}, {"run_consumers": "false"}])
def test_the_string_false_does_not_start_anything(argument: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="Pass True or False"):
        Pillarbox("sqlite://", broker="database", **argument)


def test_a_number_in_a_string_is_converted() -> None:
    assert runtime_of(make_consumer(workers="8", lease="2.5")).settings == ConsumerSettings(workers=8, lease=2.5)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("competing", "maybe"),
        ("workers", 0),
        ("workers", 2.5),
        ("wokers", 8),
        ("batch", 0),
        ("batch", True),
        ("prefetch", 0),
        ("handler_timeout", True),
        ("shutdown_timeout", 0),
        ("lease", float("nan")),
    ],
)
def test_an_invalid_value_is_refused_with_a_code(name: str, value: object) -> None:
    with pytest.raises(ConfigError, match=f"PB-001.*ConsumerSettings.{name}"):
        make_consumer(**{name: value})


def test_each_field_comes_from_the_last_of_file_variable_code_and_option(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "settings.toml"
    file.write_text("[consumer]\nworkers = 1\nlease = 1\nshutdown_timeout = 1\nhandler_timeout = 1")
    for name in ("LEASE", "SHUTDOWN_TIMEOUT", "HANDLER_TIMEOUT"):
        monkeypatch.setenv(f"PILLARBOX_CONSUMER__{name}", "2")
    consumer = make_consumer(workers=None, shutdown_timeout=10, handler_timeout=3, batch=3)  # 10 is also the default.
    settings = runtime_of(consumer).load_config(file, {"consumer.handler_timeout": 4}).settings
    assert dict(settings) == dict(ConsumerSettings(workers=1, lease=2, shutdown_timeout=10, handler_timeout=4, batch=3))


@pytest.mark.parametrize(
    ("variable", "option", "warns"), [("8", None, True), ("", 8, True), ("1", None, False), ("", None, False)]
)
def test_workers_in_code_win_with_a_warning(
    variable: str, option: int | None, warns: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("PILLARBOX_CONSUMER__WORKERS", variable)
    assert runtime_of(make_consumer(workers=1)).load_config(flags={"consumer.workers": option}).settings.workers == 1
    assert ("consumer stock: ignoring the setting consumer.workers" in caplog.text) == warns


@pytest.mark.parametrize("name", ["competing", "batch", "prefetch"])
def test_an_operator_cannot_change_a_guarantee(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    runtime, file = runtime_of(make_consumer()), tmp_path / "settings.toml"
    monkeypatch.setenv(f"PILLARBOX_CONSUMER__{name.upper()}", "1")
    assert dict(runtime.load_config().settings) == dict(ConsumerSettings())
    assert f"set it in code: ConsumerSettings({name}=" in caplog.text
    file.write_text(f"consumer.{name} = 1")
    with pytest.raises(ConfigError, match="set it in code"):
        runtime.load_config(file)


def test_an_embedded_consumer_refuses_an_invalid_variable_and_logs_a_valid_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "pillarbox")
    monkeypatch.setattr("pillarbox.support.test_mode.is_enabled", lambda: False)
    application = Pillarbox(f"sqlite:///{tmp_path / 'shop.db'}", broker="database", run_relay=False, run_consumers=True)
    application.install()
    application.consumer("stock", sources=["orders"]).on("order.created")(lambda event: None)
    monkeypatch.setenv("PILLARBOX_CONSUMER__WORKERS", "many")
    with pytest.raises(ConfigError, match="PILLARBOX_CONSUMER__WORKERS"), application.running():
        pass
    monkeypatch.setenv("PILLARBOX_CONSUMER__WORKERS", "3")
    with application.running():
        pass
    assert "consumer stock: workers=3 (1 in transactions)" in caplog.text
