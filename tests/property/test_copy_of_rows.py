"""Writers mix ORM calls, raw SQL, related changes, ignored columns, public IDs and rollbacks, and relays die."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import delete, text, update
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.orm import Session
from sqlalchemy.orm.exc import ObjectDeletedError, StaleDataError

from pillarbox.db.markers import Priority
from pillarbox.errors import MigrationLockedError
from services.waiting import wait_until
from tests.support.cli.processes import Cli
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import Book, Brand, Catalog, Product, Review, Tag
from tests.support.outbox.items import APP, Items
from tests.support.outbox.items import write as write_item
from tests.support.paths import ROOT, python_path

KEYS = 12
WRITERS = 3


def write(session: Session, rng: random.Random) -> None:
    key, other, name = rng.randrange(1, KEYS), rng.randrange(1, KEYS), rng.choice("abc")
    writes = [
        lambda: session.merge(Brand(id=key, name=name)),
        lambda: session.merge(Tag(id=key, name=name)),
        lambda: session.add(rng.choice([Product, Book])(id=key, name=name, brand_id=rng.choice([other, None]))),
        lambda: session.merge(Review(id=other, product_id=key, stars=rng.randrange(3))),
        lambda: session.execute(update(Product).where(Product.id >= key).values(name=name)),
        lambda: session.execute(update(Product).values(views=Product.views + 1)),
        lambda: session.execute(update(Product).where(Product.id == key).values(views=other, name=name.upper())),
        lambda: session.execute(text(f"INSERT INTO links VALUES ({key}, {other})")),
        lambda: session.execute(text(f"DELETE FROM links WHERE tag_id = {key}")),
        lambda: session.execute(text(f"UPDATE books SET pages = {other} WHERE id = {key}")),
        lambda: session.execute(text(f"UPDATE products SET brand_id = {other} WHERE id = {key}")),
        lambda: session.execute(delete(model := rng.choice([Product, Brand, Tag, Review])).where(model.id == key)),
    ]
    rng.choice(writes)()


@pytest.mark.matrix("once")
@on_databases("postgres", "mysql", "mariadb", pytest.param("sqlite", marks=pytest.mark.long))
@pytest.mark.parametrize(
    ("seed", "kills"), [(1, 2), pytest.param(2, 20, marks=[pytest.mark.long, pytest.mark.timeout(600)])]
)
def test_the_copy_is_exact_after_random_writes_and_crashes(
    database_url: str, tmp_path: Path, seed: int, kills: int
) -> None:
    catalog = Catalog(database_url, ignore=[Product.views])
    items = Items(catalog.engine)
    variables = {"CATALOG": database_url, "PILLARBOX_APP": APP, "PYTHONPATH": python_path(ROOT)}
    stopping = threading.Event()
    rng = random.Random(seed)

    def keep_writing(writer: int) -> None:
        own_rng = random.Random(seed * WRITERS + writer)
        conflicts = (IntegrityError, OperationalError, StaleDataError, ObjectDeletedError)
        while not stopping.wait(0.01):
            with Session(catalog.engine) as session, suppress(*conflicts):
                for _ in range(own_rng.randint(1, 2)):
                    write(session, own_rng)
                session.flush()
                if own_rng.random() < 0.9:
                    session.commit()

    def keep_changing_public_ids() -> None:
        own_rng = random.Random(seed)
        while not stopping.wait(0.02):
            with suppress(OperationalError):
                items.execute(write_item(own_rng, items.engine.name))

    def read_builder() -> object:
        return catalog.execute("SELECT builder FROM pillarbox_publication WHERE publication = 'products'")

    def count_events() -> int:
        return catalog.execute("SELECT COUNT(*) FROM pillarbox_event")[0][0]

    with ThreadPoolExecutor(WRITERS + 1) as pool:
        writers = [pool.submit(keep_writing, number) for number in range(WRITERS)]
        writers.append(pool.submit(keep_changing_public_ids))
        try:
            for _ in range(kills):
                previous = read_builder()
                with Cli(tmp_path).started("relay", "--lease", "2", "--broker-timeout", "1", env=variables) as relay:
                    relay.until(lambda previous=previous: read_builder() != previous)
                    for _ in range(rng.randint(10, 20)):  # A second builder competes, as a paused relay would.
                        count = count_events()
                        wait_until(lambda count=count: count_events() > count)
                        catalog.builder.build(Priority.LIVE)
                        with suppress(MigrationLockedError):  # A builder gives way to the writer's TRUNCATE.
                            items.builder.build(Priority.LIVE)
        finally:
            stopping.set()
        for writer in writers:
            writer.result()

    catalog.builder.build_all([Priority.LIVE, Priority.BACKFILL, Priority.FAILED])
    if catalog.engine.name == "mysql":  # Only there does a cascade need a check.
        catalog.builder.build_all()
    assert catalog.copy() == catalog.rows()
    assert catalog.rows()
    items.check()  # This finds MySQL's TRUNCATE.
    items.assert_exact()
    items.assert_exact(str.upper)
    assert items.events()
    catalog.engine.dispose()
