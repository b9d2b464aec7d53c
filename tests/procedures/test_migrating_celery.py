"""The Celery guide and the migration from ``on_commit`` work as written, with Django and a real worker."""

from pathlib import Path

import pytest

from services.waiting import wait_until
from tests.support.frameworks.celery_project import CeleryProject
from tests.support.frameworks.task_fixtures import redis as redis
from tests.support.servers.redis_server import OwnRedis

RELAY = ("manage.py", "pillarbox", "relay")
ORDERS_WITH_ONE_BILL = "(SELECT order_id FROM shop_bill GROUP BY order_id HAVING COUNT(*) = 1) AS once"

ADD_EVENT_AND_TASKS = """
from django.db import transaction
from pillarbox import Event
from pillarbox.frameworks.django import outbox
from pillarbox.frameworks.django.celery import delay
from shop.tasks import bill

with transaction.atomic():
    outbox.add(Event({}, type="order.placed"), to="orders")
    delay(bill.si(101) | bill.si(102))
    delay(bill.s(103).set(countdown=1))
"""


def follow_migration_guide(project: CeleryProject) -> None:
    """Deploy the files of the Celery guide in the order that docs/guides/migrate-from-on-commit.md gives."""
    project.copy_from_guide("celery", "mysite/settings.py")
    project.manage("migrate", "--run-syncdb")
    with project.running(*RELAY):
        project.place_orders(5)  # These go directly to the broker.
        project.copy_from_guide("celery", "mysite/celery.py")
        project.place_orders(3)  # These still use on_commit.
        project.copy_from_guide("celery", "shop/orders.py")
        project.place_orders(7)

        project.copy_from_guide("celery", "shop/tasks.py")
        with project.worker():
            wait_until(lambda: project.count("pillarbox_receipt") == 10, 60)
            wait_until(lambda: project.count("shop_bill") >= 15, 60)

        assert project.count(ORDERS_WITH_ONE_BILL) == project.count("shop_order") == 15
        status = project.manage("pillarbox", "status")
        assert "No problems found" in status
        assert "celery:mysite/celery" in status


@pytest.mark.long
def test_the_migration_guide_bills_each_order_once_on_redis(postgres_url: str, redis: OwnRedis, tmp_path: Path) -> None:
    follow_migration_guide(CeleryProject(tmp_path, postgres_url, redis.url))


@pytest.mark.long
@pytest.mark.parametrize(
    ("database_name", "broker", "events"),
    [
        ("mysql", "redis", "database"),
        ("postgres", "redis", "kafka"),
        ("postgres", "rabbitmq", "database"),
        ("mysql", "rabbitmq", "kafka"),
    ],
    indirect=["database_name"],
)
@pytest.mark.kafka
def test_events_can_be_added_after_the_migration_without_a_switch(
    database_url: str, broker: str, events: str, redis: OwnRedis, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    broker_url = redis.url if broker == "redis" else request.getfixturevalue("rabbitmq_url")
    project = CeleryProject(tmp_path, database_url, broker_url)
    follow_migration_guide(project)

    topic = "orders"
    if events == "kafka":
        events = request.getfixturevalue("kafka_url")
        topic = request.getfixturevalue("make_topic")()

    project.add_settings(f"PILLARBOX = {{'BROKER': {events!r}}}")
    project.manage("shell", "-c", ADD_EVENT_AND_TASKS.replace('"orders"', repr(topic)))
    with project.running(*RELAY), project.worker():
        wait_until(lambda: project.count("pillarbox_receipt") == 13, 60)
        wait_until(lambda: project.count("shop_bill") >= 18, 60)

    assert project.count(ORDERS_WITH_ONE_BILL) == 18


@pytest.mark.long
@pytest.mark.timeout(300)  # It starts more than a dozen Django processes, one after the other.
def test_the_celery_guide_passes_its_tests_and_recovers_tasks_that_redis_has_lost(
    postgres_url: str, redis: OwnRedis, tmp_path: Path
) -> None:
    project = CeleryProject(tmp_path, postgres_url, redis.url)
    for name in ("celery", "settings"):
        project.copy_from_guide("celery", f"mysite/{name}.py")
    for name in ("tasks", "orders", "tests"):
        project.copy_from_guide("celery", f"shop/{name}.py")
    project.copy_from_guide("../reference/celery", "shop/base.py")
    project.manage("shell", "-c", "import shop.base")
    assert "Ran 1 test" in project.manage("test", "--keepdb")

    project.place_orders(3)
    project.manage("pillarbox", "relay", "--until-empty")
    with project.worker():
        wait_until(lambda: project.count("shop_bill") == 3, 60)

    project.place_orders(4)
    project.manage("pillarbox", "relay", "--until-empty")
    redis.kill()
    redis.start()

    project.manage("pillarbox", "reconcile", "--since", "2h", "--grace", "0", "--out", "lost.jsonl", status=1)
    project.manage("pillarbox", "requeue", "--include-unapplied", "--file", "lost.jsonl", "--reason", "crash", "--yes")
    project.manage("pillarbox", "relay", "--until-empty")
    with project.worker():
        wait_until(lambda: project.count("shop_bill") >= 7, 60)

    assert project.count(ORDERS_WITH_ONE_BILL) == 7
    project.manage("pillarbox", "prune", "--part", "inbox")
    assert project.count("pillarbox_inbox_event") == 7


@pytest.mark.long
def test_django_refuses_a_second_application_that_a_relay_would_take_for_the_projects(tmp_path: Path) -> None:
    project = CeleryProject(tmp_path, f"sqlite:///{tmp_path}/shop.db", "")
    project.copy_from_guide("celery", "mysite/settings.py")
    script = (
        "from celery import Celery; from django.db import transaction;"
        " from pillarbox.frameworks.django.celery import delay;"
        " other = Celery('mysite', broker='redis://127.0.0.1:1', set_as_current=False);"
        " transaction.atomic(delay)(other.signature('mail.send'))"
    )
    assert "Two Celery applications are named 'mysite'" in project.manage("shell", "-c", script, status=1)


@pytest.mark.long
def test_a_celery_module_without_an_application_does_not_stop_a_relay_for_events(tmp_path: Path) -> None:
    project = CeleryProject(tmp_path, f"sqlite:///{tmp_path}/shop.db", "")
    project.write("mysite/__init__.py", "")
    project.write("mysite/celery.py", "def create_app(): ...")
    project.copy_from_guide("celery", "mysite/settings.py")
    with (tmp_path / "mysite/settings.py").open("a") as settings:
        print("\nPILLARBOX = {'BROKER': 'database'}", file=settings)
    project.manage("migrate")

    project.manage("pillarbox", "relay", "--until-empty")
