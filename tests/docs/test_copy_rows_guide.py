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
from django.db.transaction import atomic
from pillarbox.frameworks.django import backfill
from shop.models import Product, Tag

call_command("migrate", run_syncdb=True)
connection.cursor().execute("INSERT INTO shop_product (name) VALUES ('old')")
import backfill_django

lamp, desk = Product.objects.create(name="lamp"), Product.objects.create(name="desk")
tag = lamp.tags.create(name="new")
Product.objects.filter(name="lamp").update(name="LAMP")
desk.delete()
with atomic():
    tag.name = "sale"
    tag.save()
    backfill(tag.product_set.all())
call_command("pillarbox", "relay", "--until-empty")
"""

SQLALCHEMY_SHOP = """
import subprocess, sys
from catalog import Base, Product, SessionLocal, publish
from sqlalchemy import insert, update

pillarbox = [sys.executable, "-m", "pillarbox", "--app", "catalog:box"]
subprocess.run([*pillarbox, "init"], check=True)
with SessionLocal.begin() as session:
    Base.metadata.create_all(session.connection())
    session.execute(insert(Product).values(name="old"))
import backfill_sqlalchemy

with SessionLocal(expire_on_commit=False) as session:
    session.add_all([lamp := Product(name="lamp"), desk := Product(name="desk")])
    session.commit()
    with SessionLocal.begin() as other:
        other.execute(update(Product).where(Product.id == lamp.id).values(name="LAMP"))
        publish(other, [lamp.id])
    lamp.tags = ["sale"]  # This object still has the old name.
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
    (tmp_path / "settings.py").write_text(
        f"DATABASES = {{'default': {database(database_url)!r}}}\n"
        "INSTALLED_APPS = ['pillarbox.frameworks.django', 'shop']\n"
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
    create_table, init, consume, reprocess = map(shlex.split, commands)

    run("python", "-c", shop, DJANGO_SETTINGS_MODULE="settings")
    run(*create_table)
    run(*init)
    run(*consume, "--until-empty")
    assert_exact()

    with copy.begin() as connection:
        connection.execute(text("UPDATE product_copies SET name = 'wrong'"))
    run(*reprocess, "--yes")
    run(*consume, "--until-empty")
    assert_exact()
