"""A new Django project with Celery, laid out as in Celery's own guide. It does not use Pillarbox yet."""

import os
import subprocess
import sys
from contextlib import AbstractContextManager
from pathlib import Path

from tests.support.docs.code_blocks import blocks, write_block
from tests.support.docs.guides import GUIDES
from tests.support.frameworks.django_example import database
from tests.support.frameworks.serving import count, process
from tests.support.paths import python_path

FILES = {
    "manage.py": """
import os, sys
from django.core.management import execute_from_command_line

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
execute_from_command_line(sys.argv)
""",
    "mysite/__init__.py": """
import pymysql

from .celery import app as celery_app

pymysql.install_as_MySQLdb()
""",
    "mysite/celery.py": """
import os
from celery import Celery

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
""",
    "shop/__init__.py": "",
    "shop/models.py": """
from django.db import models

class Order(models.Model):
    total = models.IntegerField()

class Bill(models.Model):
    order_id = models.IntegerField()
""",
    "shop/tasks.py": """
from celery import shared_task
from .models import Bill

@shared_task
def bill(order_id):
    Bill.objects.create(order_id=order_id)
""",
    "shop/orders.py": """
from django.db import transaction
from .models import Order
from .tasks import bill

def place_order(total):
    with transaction.atomic():
        order = Order.objects.create(total=total)
        transaction.on_commit(lambda: bill.delay(order.pk))
""",
}

SETTINGS = """
SECRET_KEY = "test"
USE_TZ = True
INSTALLED_APPS = ["shop"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {{"default": {database!r}}}
CELERY_WORKER_ENABLE_REMOTE_CONTROL = False
"""


class CeleryProject:
    def __init__(self, folder: Path, database_url: str, broker_url: str) -> None:
        self.folder = folder
        self.database_url = database_url
        self.broker_url = broker_url

        for name, code in FILES.items():
            self.write(name, code)
        self.write("mysite/settings.py", SETTINGS.format(database=database(database_url)))

    def write(self, name: str, code: str) -> None:
        write_block(self.folder, f"file: {name}", code)

    def add_settings(self, code: str) -> None:
        write_block(self.folder, "append: mysite/settings.py", f"{code}\n")

    def copy_from_guide(self, guide: str, name: str, index: int = 0) -> None:
        """Apply one of the guide's code blocks for this file."""
        matches = [block for block in blocks(GUIDES / f"{guide}.md") if block[0].endswith(f": {name}")]
        write_block(self.folder, *matches[index])

    def manage(self, *arguments: str, status: int = 0) -> str:
        return self.run("manage.py", *arguments, status=status)

    def run(self, *arguments: str, status: int = 0) -> str:
        command = [sys.executable, *arguments]
        result = subprocess.run(
            command, cwd=self.folder, env=self._environment(), capture_output=True, text=True, timeout=100
        )
        assert result.returncode == status, (result.stdout + result.stderr)[-6_000:]
        return result.stdout + result.stderr

    def place_orders(self, number: int) -> None:
        self.manage("shell", "-c", f"from shop.orders import place_order; list(map(place_order, range({number})))")

    def running(self, *arguments: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
        return process([sys.executable, *arguments], cwd=self.folder, env=self._environment())

    def worker(self, pool: str = "solo", *arguments: str) -> AbstractContextManager[subprocess.Popen[bytes]]:
        options = f"-q -A mysite worker --pool {pool} -c 2 --without-mingle --without-gossip --without-heartbeat"
        return self.running("-m", "celery", *options.split(), *arguments)

    def count(self, from_clause: str) -> int:
        return count(self.database_url, from_clause)

    def _environment(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
        own = {"CELERY_BROKER_URL": self.broker_url, "C_FORCE_ROOT": "1", "PYTHONPATH": python_path(self.folder)}
        return inherited | own
