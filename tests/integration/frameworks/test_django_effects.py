"""`effects_for` in a Django project's tests, and in its running consumers."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, make_url, text

from pillarbox import install
from tests.support.paths import ROOT

SETTINGS = """
import pymysql
pymysql.install_as_MySQLdb()
DATABASES = {{"default": {database!r}}}
"""

BILLING = """
from pillarbox.frameworks.django import Consumer, effects_for
from shop.models import Reservation

billing, effects, charges = Consumer("billing", sources=["orders"]), effects_for("billing"), []

@billing.on("order.placed")
def pay(event):
    effects.call("always-the-same-id", "charge", charges.append)
    Reservation.objects.create(order_id=1)
"""

TESTS = """
from concurrent.futures import ThreadPoolExecutor
from billing import billing, charges, effects
from django.db import connection
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from pillarbox.frameworks.django import captured_events, clear_tables
from shop.orders import place_order

threads = ThreadPoolExecutor(1)  # Its thread still runs when Django drops the test database.

class Payment:
    def test_first(self):
        charges.clear()
        with captured_events() as events:
            place_order(20)
        events.deliver_to(billing)
        with connection.cursor() as cursor:
            cursor.execute("SELECT COUNT(*) FROM pillarbox_inbox_effect")
            assert (len(charges), *cursor.fetchone()) == (1, 1)

    test_second = test_first

class RollingBack(Payment, TestCase):
    pass

class Committing(Payment, TransactionTestCase):
    def setUp(self):
        self.addCleanup(clear_tables)

    def test_in_another_thread(self):
        threads.submit(effects.call, "e-2", "charge", charges.append).result()

class WithoutDatabase(SimpleTestCase):
    def test_is_refused(self):
        with self.assertRaisesMessage(AssertionError, "not allowed"):
            effects.call("e-1", "charge", charges.append)
"""

FIFTEEN_PAYMENTS = """
import threading
from django.db import connection
from pillarbox.core.consumer.transactions import connection_pool
from pillarbox.frameworks.django import Consumer
from shop.models import Order
from shop.orders import place_order

connection_pool.OVERFLOW_WAIT_SECONDS = connection_pool.SLOW_CONNECT_SECONDS = 3600
billing = Consumer("billing", sources=["orders"])
effects = billing.effects
barrier = threading.Barrier(15, action=billing.stop)

@billing.on("order.placed", atomic=False)
def pay(event):
    Order.objects.exists()
    effects.call(event, "charge", lambda key: barrier.wait(30))

for _ in range(15):
    place_order(1)
call_command("pillarbox", "relay", "--until-empty")
billing.run()
assert billing.stats.applied == 15
"""


def create_project(folder: Path, url: str) -> None:
    parts = make_url(url)
    backend = parts.get_backend_name().replace("sqlite", "sqlite3")
    login = {"USER": parts.username, "PASSWORD": parts.password, "HOST": parts.host, "PORT": parts.port}
    database = {"ENGINE": f"django.db.backends.{backend}", "NAME": parts.database, **(login if parts.host else {})}
    shutil.copytree(ROOT / "examples" / "django", folder, dirs_exist_ok=True)
    with (folder / "settings.py").open("a") as settings:
        settings.write(SETTINGS.format(database=database))


def manage(folder: Path, *arguments: str) -> str:
    # PyMySQL would load all CA certificates for each connection.
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "SSL_CERT_FILE": os.devnull}
    command = [sys.executable, "manage.py", *arguments]
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, (result.stdout + result.stderr)[-4_000:]
    return result.stderr


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)
def test_effects_of_a_test_stay_in_the_test_database_which_can_be_dropped(database_url: str, tmp_path: Path) -> None:
    create_project(tmp_path, database_url)
    (tmp_path / "billing.py").write_text(BILLING)
    (tmp_path / "test_billing.py").write_text(TESTS)
    install(database_url, ["inbox"])
    assert "Ran 6 tests" in manage(tmp_path, "test", "test_billing")
    with create_engine(database_url, poolclass=NullPool).connect() as development:
        assert development.scalar(text("SELECT COUNT(*) FROM pillarbox_inbox_effect")) == 0


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_fifteen_handlers_without_a_transaction_each_get_a_connection(database_url: str, tmp_path: Path) -> None:
    create_project(tmp_path, database_url)
    manage(tmp_path, "migrate")
    script = f"from django.core.management import call_command\n{FIFTEEN_PAYMENTS}"
    manage(tmp_path, "shell", "-c", f"exec({script!r}, {{}})")
