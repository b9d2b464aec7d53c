"""Kafka consumers fit into a small limit on open files, and report an error if they reach it."""

import subprocess
import sys

import pytest
from sqlalchemy import NullPool, create_engine, text

from pillarbox import Event, Outbox, install
from tests.support.cli.processes import Cli
from tests.support.plugins.services_fixtures import MakeTopic

APPLICATION = """
import resource
from sqlalchemy.orm import Session
from pillarbox import Pillarbox, Received

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))  # the default of macOS
pillarbox = Pillarbox({database!r}, broker={broker!r})

def handle(event: Received, session: Session) -> None: ...

for number in range({consumers}):
    pillarbox.consumer({topic!r} + str(number), sources=[{topic!r}]).on("order.placed")(handle)
"""

USE_UP_THE_FILES = """
import contextlib, os

def is_reported_after_using_up_the_files():
    with contextlib.suppress(OSError):
        while True:
            files.append(os.dup(1))
    health = consumer.health()
    return not health.ready and "ulimit -n" in str(health)

(consumer,), files = pillarbox.consumers.values(), []
with consumer.start() as running:
    running.wait_until(lambda: consumer.health().ready, 60)
    running.wait_until(is_reported_after_using_up_the_files, 60)
    for file in files:
        os.close(file)
    running.wait_until(lambda: consumer.health().ready, 60)
"""


def test_eight_consumers_handle_every_event_with_256_files(
    postgres_url: str, kafka_url: str, make_topic: MakeTopic, cli: Cli
) -> None:
    topic, engine = make_topic(6), create_engine(postgres_url, poolclass=NullPool)
    application = APPLICATION.format(database=postgres_url, broker=kafka_url, topic=topic, consumers=8)
    (cli.folder / "shop.py").write_text(application)
    install(engine)
    with engine.begin() as connection:
        Outbox().add_all(connection, [Event({}, type="order.placed", key=str(key)) for key in range(30)], to=topic)

    def count_handled() -> int:
        with engine.connect() as connection:
            return int(connection.scalar(text("SELECT COUNT(*) FROM pillarbox_inbox_event")))

    with cli.started("run", env={"PILLARBOX_APP": "shop:pillarbox"}) as run:
        run.until(lambda: count_handled() == 8 * 30)
        assert "open files" not in run.err


@pytest.mark.long
def test_a_consumer_is_not_ready_while_its_process_is_at_the_limit(
    postgres_url: str, kafka_url: str, make_topic: MakeTopic
) -> None:
    application = APPLICATION.format(database=postgres_url, broker=kafka_url, topic=make_topic(1), consumers=1)
    install(postgres_url)
    subprocess.run([sys.executable, "-c", application + USE_UP_THE_FILES], check=True, timeout=100)


@pytest.mark.long
def test_too_many_consumers_log_an_error_with_the_remedy(
    postgres_url: str, kafka_url: str, make_topic: MakeTopic, cli: Cli
) -> None:
    application = APPLICATION.format(database=postgres_url, broker=kafka_url, topic=make_topic(6), consumers=12)
    (cli.folder / "shop.py").write_text(application)
    install(postgres_url)
    with cli.started("run", env={"PILLARBOX_APP": "shop:pillarbox"}) as run:
        run.until(lambda: any("ERROR" in line and "ulimit -n" in line for line in run.err.splitlines()))
