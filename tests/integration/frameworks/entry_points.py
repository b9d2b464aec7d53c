"""Start a relay and a consumer from each entry point, and print the settings that they received as JSON.

Every entry point passes the same settings in code: `relay.batch`, `relay.retry.max_attempts` and `retention.keep`.
This runs in its own process, because Django can be configured only once.
"""

import io
import json
import sys
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from typing import Any
from unittest import mock

import django
from django.conf import settings
from django.core.management import call_command

from pillarbox import Consumer, ConsumerSettings, Pillarbox, RelaySettings, RetryPolicy, relay_for, sqlite_engine
from pillarbox.cli import main
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.runtime import ConsumerRuntime
from pillarbox.core.relay import runner
from pillarbox.wiring import relays

URL = "sqlite:///shop.db"
KEEP = 7 * 86_400  # This equals the default, and must still override the environment.
RELAY = RelaySettings(batch=3, retry=RetryPolicy(max_attempts=10))

settings.configure(
    INSTALLED_APPS=["pillarbox.frameworks.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    PILLARBOX={
        "BROKER": "database",
        "RUN_RELAY": True,
        "RELAY": {"batch": 3, "retry": {"max_attempts": 10}},
        "CONSUMER": {"workers": 7, "lease": 77, "handler_timeout": 77},
        "RETENTION": {"keep": KEEP},
    },
)
django.setup()

from pillarbox.frameworks.django import Consumer as DjangoConsumer  # noqa: E402 - needs Django's settings
from pillarbox.frameworks.django import relays as django_relays  # noqa: E402

engine = sqlite_engine(URL)
app = Pillarbox(engine, broker="database", relay_settings=RELAY, retention=KEEP, run_relay=True)
app_consumer = app.consumer("app", sources=["orders"])
plain_consumer = Consumer("plain", database=URL, broker="database", sources=["orders"])
django_consumer = DjangoConsumer("django", sources=["orders"], settings=ConsumerSettings(lease=88))
for consumer in (app_consumer, plain_consumer, django_consumer):
    consumer.on("order.created")(lambda event: None)


def run_command(*arguments: str) -> str:
    with redirect_stdout(io.StringIO()) as output, suppress(SystemExit):
        main(list(arguments))
    return output.getvalue()


def run_embedded() -> None:
    with app.running():
        pass


def run_in_django() -> None:
    django_relays.start()
    django_relays.stop()


def relay_settings_of(start: Callable[[], object]) -> dict[str, Any]:
    with (
        mock.patch.object(relays, "create_pruner", wraps=relays.create_pruner) as create_pruner,
        mock.patch.object(runner, "RelayRunner", wraps=runner.RelayRunner) as create_runner,
    ):
        start()

    config, *_ = create_pruner.call_args.args
    _store, _publisher, relay_settings = create_runner.call_args.args
    return config.model_dump(exclude={"database"}) | {"relay": relay_settings.model_dump()}


def file_setting_of(start: Callable[[], object]) -> object:
    with mock.patch.object(ConsumerRuntime, "run", autospec=True, side_effect=ConsumerRuntime.run) as run:
        start()
    return run.call_args.args[1].retention.keep_dead


RELAYS: dict[str, Callable[[], object]] = {
    "pillarbox --app": lambda: run_command("--app", "__main__:app", "relay", "--until-empty"),
    "Pillarbox": run_embedded,
    "relay_for": lambda: relay_for(engine, "database", RELAY, retention=KEEP),
    "manage.py": lambda: call_command("pillarbox", "relay", "--until-empty"),
    "RUN_RELAY": run_in_django,
    "options": lambda: run_command("--app", "__main__:app", "relay", "--until-empty", "--batch", "4"),
    "pillarbox": lambda: run_command("relay", "--until-empty", "--database", URL, "--broker", "database"),
}
CONSUMERS: dict[str, Callable[[], object]] = {
    "pillarbox --app": lambda: run_command("--app", "__main__:app", "run", "--until-empty"),
    "Pillarbox": lambda: app_consumer.start().stop(),
    "Consumer": lambda: plain_consumer.start().stop(),
    "Django": lambda: django_consumer.start().stop(),
    "--config": lambda: run_command("consume", "__main__:plain_consumer", "--until-empty", "--config", "other.toml"),
}

app.install()
result = {
    "shown": json.loads(run_command("--app", "__main__:app", "config", "show", "--json"))["settings"],
    "relays": {name: relay_settings_of(start) for name, start in RELAYS.items()},
    "consumers": {name: file_setting_of(start) for name, start in CONSUMERS.items()},
    "django": runtime_of(django_consumer).settings.model_dump(include={"workers", "lease", "handler_timeout"}),
}
json.dump(result, sys.stdout)
