"""The commands in an outage of a real broker, for an outbox with only events, with both, or with waiting tasks."""

import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from celery import Celery
from sqlalchemy import NullPool, create_engine

from pillarbox import relay_for
from pillarbox.frameworks.celery import delay
from pillarbox_lab.proxy import FaultProxy
from tests.support.cli.processes import Cli
from tests.support.cli.shop import Shop
from tests.support.relay.outbox_forms import OutboxForm
from tests.support.relay.outbox_forms import form as form
from tests.support.servers.redis_server import own_redis

# The consumer reads from the database, so that only the relay can fail.
APP = """
import os
from celery import Celery
from pillarbox import Pillarbox
from pillarbox.cli import until_empty
from pillarbox.cli.commands import relay

until_empty.OUTAGE_TIMEOUT = relay.OUTAGE_TIMEOUT = float(os.environ.get("OUTAGE_TIMEOUT", 60))
tasks = Celery(os.environ.get("CELERY_NAME", "shop"), broker={task_broker!r})
box = Pillarbox({database!r}, broker={event_broker!r}, tasks=tasks)
box.consumer("mail", sources=["mails"], broker="database").on("sent")(lambda event: None)
"""
ENV = {"PILLARBOX_APP": "shop:box"}
COMMANDS = [pytest.param("relay", marks=pytest.mark.long), "run"]


@dataclass
class Project:
    """``proxy`` leads to the broker of the messages that `add` stores. The other broker always works."""

    form: OutboxForm
    shop: Shop
    app: Celery
    proxy: FaultProxy

    def add(self, count: int) -> None:
        if self.form.name == "tasks":
            self.add_tasks(count)
        else:
            self.shop.add_events(count)

    def add_tasks(self, count: int) -> None:
        with create_engine(self.shop.database, poolclass=NullPool).begin() as connection:
            for _ in range(count):
                delay(connection, self.app.signature("bill"))

    def count_sent(self) -> int:
        return int(self.shop.rows("SELECT COUNT(*) FROM pillarbox_receipt")[0][0])


@pytest.fixture
def project(form: OutboxForm, redis_url: str, cli: Cli) -> Iterator[Project]:
    with own_redis() as redis, FaultProxy("127.0.0.1", redis.port) as proxy:
        proxied = proxy.through(redis.url)
        event_broker, task_broker = (redis.url, proxied) if form.name == "tasks" else (proxied, redis.url)
        shop = Shop.create(f"sqlite:///{cli.folder / 'shop.db'}", event_broker)
        source = APP.format(database=shop.database, event_broker=event_broker, task_broker=task_broker)
        (cli.folder / "shop.py").write_text(source)

        with Celery("shop", broker=task_broker, set_as_current=False, fixups=[]) as app:
            project = Project(form, shop, app, proxy)
            if form.name == "events-after-a-task":
                project.add_tasks(1)
                relay_for(shop.database, tasks=app).run(until_empty=True)
            yield project


@pytest.mark.matrix("once")
@pytest.mark.parametrize("command", COMMANDS)
def test_until_empty_sends_what_it_can_and_exits_with_4_after_the_outage_timeout(
    project: Project, cli: Cli, command: str
) -> None:
    project.proxy.stop_listening()
    project.add(20)
    sendable = project.count_sent()
    if project.form.name == "tasks":
        sendable += len(project.shop.add_events(5))

    result = cli.run(command, "--until-empty", env=ENV | {"OUTAGE_TIMEOUT": "1.5"})

    assert result.assert_stderr("has been unreachable for", "refused").code == 4
    assert "Traceback" not in result.err
    assert project.count_sent() == sendable


@pytest.mark.long
@pytest.mark.parametrize("command", COMMANDS)
def test_until_empty_that_starts_in_a_short_outage_sends_everything(project: Project, cli: Cli, command: str) -> None:
    project.proxy.stop_listening()
    project.add(20)
    expected = project.count_sent() + 20

    with cli.started(command, "--until-empty", env=ENV) as process:
        process.wait_for("waits for the broker", timeout=60)
        time.sleep(2)  # The duration of the outage, which includes the first probe.
        project.proxy.heal()
        result = process.ended(60)

    assert (result.code, project.count_sent()) == (0, expected), result.err
    assert "Traceback" not in result.err
    assert "ERROR" not in result.err


@pytest.mark.long
@pytest.mark.parametrize("command", ["relay", "run"])
@pytest.mark.parametrize("form", [OutboxForm("tasks")], ids=["tasks"])
def test_until_empty_exits_with_4_if_the_relay_lacks_the_application_of_a_task(
    project: Project, cli: Cli, command: str
) -> None:
    project.add(3)

    result = cli.run(command, "--until-empty", env=ENV | {"CELERY_NAME": "other"})
    assert result.assert_stderr("wait for their broker").code == 4

    relay_for(project.shop.database, tasks=project.app).run(until_empty=True)
    assert project.count_sent() == 3


@pytest.mark.long
@pytest.mark.parametrize("fault", ["stop_listening", "freeze"])
def test_sigterm_in_an_outage_releases_the_partitions_and_uses_no_attempt(
    project: Project, cli: Cli, fault: str
) -> None:
    getattr(project.proxy, fault)()
    project.add(20)

    with cli.started("relay", "--broker-timeout", "4", env=ENV) as relay:
        relay.until(lambda: project.shop.rows("SELECT 1 FROM pillarbox_relay WHERE state = 'broker-outage'"))
        relay.process.send_signal(signal.SIGTERM)
        result = relay.ended(30)

    assert result.code == 0, result.err
    assert project.shop.rows("SELECT owner FROM pillarbox_partition WHERE owner <> ''") == []
    assert project.shop.rows("SELECT id FROM pillarbox_parked WHERE attempts > 0") == []
