"""The files and commands of the guide "Keep a copy of your rows" give the second service an exact copy."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, text

from tests.support.cli.processes import environment
from tests.support.docs.code_blocks import blocks, write_block
from tests.support.docs.guides import GUIDES
from tests.support.frameworks.django_example import database
from tests.support.paths import python_path

PAGE = GUIDES / "copy-rows.md"

DJANGO_SHOP = """
import django, pymysql
pymysql.install_as_MySQLdb()
django.setup()

from django.core.management import call_command
from django.db import connection
from copies.models import Copy
from shop.models import Product, Tag

call_command("migrate", run_syncdb=True)
connection.cursor().execute("INSERT INTO shop_product (name) VALUES ('old')")
lamp, desk = Product.objects.create(name="lamp"), Product.objects.create(name="desk")
lamp.tags.create(name="new")
call_command("pillarbox", "relay", "--until-empty")

Product.objects.filter(name="lamp").update(name="LAMP")
desk.delete()
Tag.objects.update(name="sale")
call_command("pillarbox", "run", "--until-empty")
call_command("pillarbox", "resync", "--dry-run")
copy = list(Copy.objects.order_by("pk").values_list())
assert copy == [(1, "old", []), (2, "LAMP", ["sale"])], copy
"""

DJANGO_COPY = """
from django.db import models

class Copy(models.Model):
    name = models.CharField(max_length=200)
    tags = models.JSONField()
"""

SQLALCHEMY_SHOP = """
import subprocess, sys
from catalog import Base, Product, Tag, engine
from sqlalchemy import insert, update
from sqlalchemy.orm import Session

pillarbox = [sys.executable, "-m", "pillarbox", "--app", "catalog:box"]
with engine.begin() as connection:
    Base.metadata.create_all(connection)
    connection.execute(insert(Product).values(name="old"))
subprocess.run([*pillarbox, "init"], check=True)

with Session(engine) as session:
    session.add_all([Product(name="lamp", tags=[Tag(name="new")]), desk := Product(name="desk")])
    session.commit()
    subprocess.run([*pillarbox, "relay", "--until-empty"], check=True)
    session.execute(update(Product).where(Product.name == "lamp").values(name="LAMP"))
    session.execute(update(Tag).values(name="sale"))
    session.delete(desk)
    session.commit()
subprocess.run([*pillarbox, "relay", "--until-empty"], check=True)
"""


def test_the_guide_is_short() -> None:
    assert len(PAGE.read_text(encoding="utf-8").split()) <= 900


@pytest.mark.parametrize(
    "database_name",
    ["sqlite", pytest.param("postgres", marks=pytest.mark.long), pytest.param("mysql", marks=pytest.mark.long)],
    indirect=True,
)
@pytest.mark.parametrize("shop", [DJANGO_SHOP, SQLALCHEMY_SHOP], ids=["django", "sqlalchemy"])
def test_the_copy_is_exact_and_can_be_repaired(shop: str, database_url: str, tmp_path: Path) -> None:
    for directive, code in blocks(PAGE):
        write_block(tmp_path, directive, code)
    (tmp_path / "shop" / "__init__.py").touch()
    (tmp_path / "copies" / "__init__.py").touch()
    (tmp_path / "copies" / "models.py").write_text(DJANGO_COPY)
    (tmp_path / "settings.py").write_text(
        f"DATABASES = {{'default': {database(database_url)!r}}}\n"
        "INSTALLED_APPS = ['pillarbox.frameworks.django', 'shop', 'copies']\n"
        "PILLARBOX = {'BROKER': 'database'}\n"
    )
    copy_url = f"sqlite:///{tmp_path / 'search.db'}"
    variables = {"SHOP_DATABASE": database_url, "SEARCH_DATABASE": copy_url, "BROKER": f"database+{database_url}"}
    variables |= {"PATH": str(Path(sys.executable).parent), "PYTHONPATH": python_path(tmp_path)}

    def run(*command: str, **more: str) -> None:
        env = environment(variables | more)
        result = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=90, check=False)
        assert result.returncode == 0, result.stdout + result.stderr

    def assert_exact() -> None:
        with copy.connect() as connection:
            rows = connection.execute(text("SELECT id, name, tags FROM product_copies ORDER BY id")).all()
        assert [(key, name, json.loads(tags)) for key, name, tags in rows] == [(1, "old", []), (2, "LAMP", ["sale"])]

    copy = create_engine(copy_url, poolclass=NullPool)
    commands = re.findall(r"^\$ ((?:pillarbox|python) .+)", PAGE.read_text(encoding="utf-8"), re.M)
    create_table, init, consume, dry_run, resync = map(shlex.split, commands)

    run("python", "-c", shop, DJANGO_SETTINGS_MODULE="settings")
    if shop is DJANGO_SHOP:  # It has checked the copy of its own consumer.
        return

    run(*create_table)
    run(*init)
    run(*consume, "--until-empty")
    assert_exact()

    run(*dry_run)
    with copy.begin() as connection:
        connection.execute(text("UPDATE product_copies SET name = 'wrong'"))
    run(*resync)
    run("pillarbox", "--app", "catalog:box", "relay", "--until-empty")
    run(*consume, "--until-empty")
    assert_exact()
