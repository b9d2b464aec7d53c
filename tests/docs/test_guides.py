"""The tests that the guides show pass, and the broker reference lists every option."""

import inspect
import re
import shutil
import sys
from pathlib import Path

import pytest

from pillarbox.brokers.kafka import url as kafka_url
from pillarbox.brokers.kafka.consumer_client import FetchSettings
from pillarbox.brokers.kafka.source import KafkaSource
from pillarbox.brokers.nats import url as nats_url
from pillarbox.brokers.nats.source import NatsSource
from pillarbox.brokers.rabbitmq import url as rabbitmq_url
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox.brokers.redis import client as redis_client
from pillarbox.brokers.redis.source import RedisSource
from pillarbox.brokers.sqs import client as sqs_client
from pillarbox.brokers.sqs.source import SqsSource
from tests.support.docs.guides import GUIDES, read_section, run_python, write_files
from tests.support.docs.quickstart import Reader
from tests.support.outbox.key_hashes import VECTORS
from tests.support.paths import ROOT

UPCASTER_TEST = """
from decimal import Decimal

from events import OrderCreated
from sqlalchemy import create_engine

from pillarbox import Event, Outbox, install


def test_version_1_is_converted(pillarbox_outbox):
    install(engine := create_engine("sqlite://"))
    with engine.begin() as connection:
        Outbox().add(connection, Event({"cents": 1990}, type="order.created", version=1), to="orders")
    assert pillarbox_outbox.one(OrderCreated).payload == OrderCreated(Decimal("19.90"), "EUR")
"""


@pytest.mark.long
def test_the_pytest_examples_pass(tmp_path: Path) -> None:
    for guide in ("testing", "development", "schema-changes"):
        write_files(guide, tmp_path)
    (tmp_path / "test_upcaster.py").write_text(UPCASTER_TEST)
    assert "6 passed" in run_python(tmp_path, "-m", "pytest", "-q")


@pytest.mark.long
def test_the_django_test_passes_in_the_project_of_the_quick_start(tmp_path: Path) -> None:
    with Reader(tmp_path, Path(sys.executable).parent) as reader:
        reader.follow((ROOT / "docs/getting-started/django.md").read_text(encoding="utf-8"))
        reader.follow(read_section(GUIDES / "django.md", "Test without a broker"))

    assert "Ran 1 test" in run_python(tmp_path, "manage.py", "test")


OLD_PRODUCER_TEST = """
from types import SimpleNamespace

import after, before, handlers
from django.test import TestCase
from shop.models import Reservation

from pillarbox.frameworks.django import captured_events


class OldProducerTests(TestCase):
    def test_the_consumer_accepts_old_messages_and_the_new_event_has_the_same_form(self):
        sent = []
        with self.captureOnCommitCallbacks(execute=True):
            before.place_order(20, SimpleNamespace(produce=lambda topic, key, value: sent.append((topic, key, value))))
        assert sent == [("orders", "1", '{"order_id": 1}')]
        handlers.handle(sent[0][2].encode(), {})
        assert Reservation.objects.get().order_id == 1

        with captured_events() as events:
            after.place_order(20)
        assert (events.one().to, events.one().key, events.one().payload) == ("orders", "2", {"order_id": 2})
        for _ in range(2):
            handlers.handle(b'{"order_id": 2}', {"id": str(events.one().id).encode()})
        assert Reservation.objects.filter(order_id=2).count() == 1
"""


@pytest.mark.long
def test_the_migration_from_on_commit_works_in_the_example_project(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples" / "django", tmp_path, dirs_exist_ok=True)
    write_files("migrate-from-on-commit", tmp_path)
    (tmp_path / "test_old_producer.py").write_text(OLD_PRODUCER_TEST)
    assert "Ran 1 test" in run_python(tmp_path, "manage.py", "test", "test_old_producer")


EMAIL_TEST = """
from consumers import welcome
from django.core import mail
from django.db import transaction
from django.test import TestCase

from pillarbox import Event
from pillarbox.frameworks.django import captured_events, outbox


class EmailTests(TestCase):
    def test_the_email_is_sent(self):
        with captured_events() as events, transaction.atomic():
            outbox.add(Event({"email": "ann@example.com"}, type="user.registered"), to="users")
        events.deliver_to(welcome)
        assert [message.to for message in mail.outbox] == [["ann@example.com"]]
"""


@pytest.mark.long
def test_the_email_handler_sends_its_email(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "examples" / "django", tmp_path, dirs_exist_ok=True)
    write_files("external-effects", tmp_path)
    (tmp_path / "test_email.py").write_text(EMAIL_TEST)
    assert "Ran 1 test" in run_python(tmp_path, "manage.py", "test", "test_email")


def options_in(broker: str, heading: str) -> set[str]:
    """Return the names in the first column of the section's table."""
    reference = (ROOT / "docs/reference/brokers.md").read_text(encoding="utf-8")
    section = reference.split(f"### {broker} {heading}\n")[1].split("\n#")[0]
    cells = re.findall(r"^\| (`[^|]+) \|", section, re.M)
    return {name for cell in cells for name in re.findall(r"`([^`]+)`", cell)}


def test_the_broker_reference_lists_the_url_options() -> None:
    assert options_in("RabbitMQ", "URL options") == set(rabbitmq_url.OPTIONS)
    assert options_in("NATS", "URL options") == set(nats_url.OPTIONS)
    assert options_in("Redis", "URL options") == set(redis_client.OPTIONS)
    assert options_in("SQS", "URL options") == set(sqs_client.OPTIONS)
    # All other options belong to librdkafka.
    assert options_in("Kafka", "URL options") >= {kafka_url.CLOUDEVENTS_OPTION, "password_file"}


@pytest.mark.parametrize(
    ("broker", "source", "extra"),
    [
        ("Kafka", KafkaSource, FetchSettings._fields),
        ("RabbitMQ", RabbitSource, ()),
        ("NATS", NatsSource, ()),
        ("Redis", RedisSource, ()),
        ("SQS", SqsSource, ()),
    ],
)
def test_the_broker_reference_lists_the_consumer_options(broker: str, source: type, extra: tuple[str, ...]) -> None:
    parameters = inspect.signature(source).parameters.values()
    keywords = {parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY}
    assert options_in(broker, "consumer options") == {*keywords, *extra}


def test_the_reference_lists_the_test_vectors_of_the_key_hash() -> None:
    reference = (ROOT / "docs/reference/formats.md").read_text(encoding="utf-8")
    for key, key_hash, partition in VECTORS:
        assert f"| {f'`{key}`' if key else '(empty)'} | {key_hash} | {partition} |" in reference
