"""One command installs the triggers. Test databases get them too, and the tools say if they are missing."""

from collections.abc import Callable
from types import SimpleNamespace

import pytest
from sqlalchemy import Column, Integer, text
from sqlalchemy.orm import DeclarativeBase

from pillarbox import Event, Pillarbox, include_object
from pillarbox.core.rows.installation import require_triggers
from pillarbox.db.migrations.triggers import drop_triggers, triggers_on
from pillarbox.db.naming import PLAIN
from pillarbox.testing import OutboxRecorder
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import APP, DEPENDS_ON, ROUTES, Catalog, Product, Review, to_event
from tests.support.outbox.shop import open_engine


@on_databases("sqlite")
@pytest.mark.parametrize("step", [1, -1], ids=["publish first", "tables first"])
def test_create_all_installs_the_triggers_in_either_order(database_url: str, step: int) -> None:
    base = type("Base", (DeclarativeBase,), {})
    model = type("Row", (base,), {"__tablename__": "rows", "id": Column(Integer, primary_key=True)})
    engine = open_engine(database_url)
    box = Pillarbox(engine, broker="database", routes=ROUTES)
    calls = [lambda: box.publish(model, lambda *_: Event({}, type="changed")), lambda: box.tables(base.metadata)]
    for call in calls[::step]:
        call()
    base.metadata.create_all(engine)

    recorder = OutboxRecorder()
    with recorder.listening(), engine.begin() as connection:
        connection.execute(text("INSERT INTO rows VALUES (1)"))
    engine.dispose()
    assert recorder.one().type == "changed"


@on_databases("sqlite")
def test_a_failed_assertion_says_that_the_triggers_are_missing(
    catalog: Catalog, caplog: pytest.LogCaptureFixture
) -> None:
    with catalog.engine.begin() as connection:
        drop_triggers(connection, PLAIN)

    recorder = OutboxRecorder()
    with recorder.listening():
        catalog.execute("UPDATE products SET name = 'unseen'")
    with pytest.raises(AssertionError, match=r"products is not published: it lacks triggers.*box\.install"):
        recorder.one()
    assert "lacks triggers" in caplog.text


@pytest.mark.matrix("each_case_and_database")
@on_databases("sqlite", "postgres", "mysql")
def test_older_code_that_only_adds_triggers_drops_none(catalog: Catalog) -> None:
    older = Pillarbox(catalog.engine, broker="database")
    older.publish(Product, to_event, depends_on=["brand"])
    with catalog.engine.begin() as connection:
        assert "changed none" in older.install_triggers(connection)[0]

    require_triggers(catalog.builder)
    assert "dropped" in older.install()[-1]


@on_databases("sqlite")
def test_a_migration_that_stops_before_a_new_table_keeps_the_earlier_triggers(
    create_catalog: Callable[..., Catalog],
) -> None:
    catalog = create_catalog(depends_on=["tags"])
    catalog.execute("DROP TABLE reviews", "DELETE FROM pillarbox_marker")
    newer = Pillarbox(catalog.engine, broker="database")
    newer.publish(Product, to_event, depends_on=["reviews"])

    assert "Run this again when reviews" in newer.install()[-1]
    require_triggers(catalog.builder)
    assert not catalog.builder.find_priorities()  # A check would fail without that table.


@on_databases("postgres")
def test_the_doctor_reports_missing_and_outdated_triggers_and_no_dual_write(catalog: Catalog, inline: Inline) -> None:
    def run(*arguments: str) -> tuple[int, str]:
        result = inline.run("--app", APP, *arguments, env={"CATALOG": catalog.url})
        return result.code, " ".join(result.out.split())

    assert "before the event" not in run("doctor", "--only", "atomic-writes")[1]

    other = Pillarbox(catalog.engine, broker="database")
    other.publish(Product, to_event, depends_on=DEPENDS_ON, ignore=[Review.stars])
    with catalog.engine.begin() as connection:
        other.install_triggers(connection)
    assert "3 outdated triggers" in run("doctor", "--only", "published-rows")[1]

    with catalog.engine.begin() as connection:
        drop_triggers(connection, PLAIN)
    catalog.execute("DELETE FROM pillarbox_publication")
    code, report = run("doctor", "--only", "published-rows")
    assert (code, "it lacks triggers on books, brands" in report) == (1, True), report
    assert "products has 12 triggers: created 12." in run("init")[1]


@on_databases("postgres")
def test_autogenerate_leaves_out_the_triggers_and_their_functions(catalog: Catalog) -> None:
    with catalog.engine.connect() as connection:
        name = min(triggers_on(connection, PLAIN).list_names())

    # alembic_utils passes its own objects, whose identity begins with their kind.
    for kind, signature in (("trigger", name), ("function", f"{name}()")):
        assert not include_object(SimpleNamespace(signature=signature), f"PG: public.{signature}", kind, True, None)
        assert include_object(SimpleNamespace(signature="audit"), "PG: public.audit", kind, True, None)
