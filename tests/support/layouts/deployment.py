"""Two configured outboxes, `acme` and `globex`, in each of the ways in which they can divide databases."""

import io
import json
import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import pytest
from sqlalchemy import Engine, create_engine, make_url
from starlette.testclient import TestClient

from pillarbox.cli import main
from pillarbox.ops.dashboard import Dashboard
from services.access import fresh_database
from tests.support.cli.processes import Finished
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER
from tests.support.ops.dashboard import SECRET, DashboardPage, login

NAMES = ("acme", "globex")


class Part(NamedTuple):
    """The tables of one "outbox", "broker" or "inbox". The test reaches them by a plain URL in every layout."""

    kind: str
    owner: str
    url: str
    prefix: str = ""


@dataclass(frozen=True)
class Half:
    """One section of `[outboxes]`.

    Attributes:
        setting: The `database` that the tools get.
        parts: The tables that `--outbox NAME` selects, by their kind.
        receiver: The inbox whose consumers get this outbox's events.
    """

    name: str
    setting: str | Engine
    shop: Shop
    parts: dict[str, Part]
    receiver: Part
    topic: str = "orders"

    def build_settings(self) -> dict[str, Any]:
        return {"database": self.setting, "broker": self.shop.broker, "table_prefix": self.shop.table_prefix}

    _settings = build_settings  # The dashboard reads the settings of a `Pillarbox` object with this method.


@dataclass(frozen=True)
class Deployment:
    """Runs the commands and the dashboard in this process. Without a settings file, it uses Django's settings."""

    halves: list[Half]
    settings_file: Path | None

    def run(self, *arguments: str) -> Finished:
        out = io.StringIO()
        err = io.StringIO()
        with pytest.MonkeyPatch.context() as patch, redirect_stdout(out), redirect_stderr(err):
            patch.setattr(logging.root, "handlers", [])
            try:
                if self.settings_file:
                    main([*arguments, "--config", str(self.settings_file)])
                else:
                    from django.core.management import execute_from_command_line

                    execute_from_command_line(["manage.py", "pillarbox", "--skip-checks", *arguments])
                code = 0
            except SystemExit as system_exit:
                code = int(system_exit.code or 0)

        return Finished(code, out.getvalue(), err.getvalue())

    @contextmanager
    def open_dashboard(self, path: str) -> Iterator[DashboardPage]:
        """Open a page of a new dashboard, which waits for all of its queries."""
        dashboard = Dashboard({half.name: half for half in self.halves}, login=login, secret=SECRET)
        with pytest.MonkeyPatch.context() as patch, closing(dashboard):
            for name in ("cache.WAIT_SECONDS", "sources.WAIT_SECONDS", "sources.FIRST_PAGE_SECONDS"):
                patch.setattr(f"pillarbox.ops.dashboard.{name}", FOREVER)
            patch.setattr("pillarbox.ops.dashboard.actions.CANARY_TIMEOUT", 0)  # No relay or consumer runs.

            client = TestClient(dashboard, headers={"x-user": "ann"})
            yield DashboardPage(client, client.get(path))


@contextmanager
def open_deployment(layout: str, url: str, folder: Path) -> Iterator[Deployment]:
    """Configure a layout, and create its tables with `pillarbox init`. `url` is an empty database."""
    with ExitStack() as stack:
        if layout == "prefixes":
            halves = _divide_by_prefix(url)
        elif layout == "shards":
            halves = [_build_half("acme", url), _build_half("globex", stack.enter_context(fresh_database(url)))]
        elif layout == "two_services":
            halves = _divide_by_part(url, stack.enter_context(fresh_database(url)))
        else:
            halves = _divide_by_schema(url, layout)

        patch = stack.enter_context(pytest.MonkeyPatch.context())
        settings_file = None if layout == "django" else _write_settings(halves, folder, patch)
        deployment = Deployment(halves, settings_file)

        commands = ["init"]
        if layout == "two_services":
            commands = ["init --outbox acme --part outbox", "init --outbox globex --part inbox"]
        for command in commands:
            finished = deployment.run(*command.split())
            assert finished.code == 0, finished

        yield deployment


def _build_half(name: str, url: str, setting: Engine | None = None) -> Half:
    parts = {kind: Part(kind, name, url) for kind in ("outbox", "broker", "inbox")}
    return Half(name, setting or url, Shop(url, "database"), parts, receiver=parts["inbox"])


def _divide_by_prefix(url: str) -> list[Half]:
    inbox = Part("inbox", "both", url)
    halves = []
    for name in NAMES:
        prefix = f"{name}_"
        parts = {kind: Part(kind, name, url, prefix) for kind in ("outbox", "broker")} | {"inbox": inbox}
        # With the same topic, a dead letter of one half would hold the other half's events with that key.
        halves.append(Half(name, url, Shop(url, "database", prefix), parts, receiver=inbox, topic=f"{name}.orders"))
    return halves


def _divide_by_part(producer: str, consumer: str) -> list[Half]:
    outbox = Part("outbox", "acme", producer)
    broker = Part("broker", "both", producer)
    inbox = Part("inbox", "globex", consumer)
    broker_url = f"database+{producer}"
    return [
        Half("acme", producer, Shop(producer, broker_url), {"outbox": outbox, "broker": broker}, receiver=inbox),
        Half("globex", consumer, Shop(consumer, broker_url), {"inbox": inbox, "broker": broker}, receiver=inbox),
    ]


def _divide_by_schema(url: str, layout: str) -> list[Half]:
    options = {name: {"options": f"-c search_path={name},public"} for name in NAMES}
    engines = {}
    if layout == "connect_args":
        engines = {name: create_engine(url, connect_args=options[name]) for name in NAMES}
    elif layout == "django":
        engines = _configure_django(url, options)

    halves = []
    for name in NAMES:
        Shop(url, "").execute(f"CREATE SCHEMA {name}")
        halves.append(_build_half(name, f"{url}?options=-csearch_path%3D{name},public", engines.get(name)))
    return halves


def _configure_django(database_url: str, options: dict[str, dict[str, str]]) -> dict[str, Engine]:
    """Set up Django, which is possible only once in a process. Return the engine of each alias."""
    import django
    from django.conf import settings

    url = make_url(database_url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": url.database, "HOST": url.host, "PORT": url.port}
    database |= {"USER": url.username, "PASSWORD": url.password}
    settings.configure(
        DATABASES={"default": database} | {name: database | {"OPTIONS": options[name]} for name in NAMES},
        INSTALLED_APPS=["pillarbox.frameworks.django"],
        PILLARBOX={"BROKER": "database", "DATABASES": NAMES},
    )
    django.setup()

    from pillarbox.frameworks.django.engines import standalone_engine

    return {name: standalone_engine(name) for name in NAMES}


def _write_settings(halves: list[Half], folder: Path, patch: pytest.MonkeyPatch) -> Path:
    engines = ModuleType("tenant_engines")
    patch.setitem(sys.modules, engines.__name__, engines)

    lines = []
    for half in halves:
        settings = half.build_settings()
        if isinstance(half.setting, Engine):
            setattr(engines, half.name, half.setting)
            settings["database"] = f"tenant_engines:{half.name}"
        lines += [f"[outboxes.{half.name}]", *(f"{key} = {json.dumps(value)}" for key, value in settings.items())]

    file = folder / "services.toml"
    file.write_text("\n".join(lines))
    return file
