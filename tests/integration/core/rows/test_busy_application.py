"""An application reads and writes all the time, with the least privileges, while its publication is operated on."""

import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from sqlalchemy import Engine, text

from pillarbox import Event, Pillarbox
from services.waiting import wait_until
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.databases.accounts import Accounts
from tests.support.databases.accounts import accounts as accounts
from tests.support.databases.migrations import on_databases
from tests.support.outbox.catalog import ROUTES, Base, Product, create_builder, create_tables

MAX_BLOCKED_SECONDS = 20  # A statement that waits for the old transaction fails, because that outlasts the operation.
STATEMENTS = [
    "UPDATE products SET name = 'name {n}' WHERE id = 1 + {n} % 5",
    "UPDATE brands SET name = 'brand {n}'",
    "SELECT COUNT(*) FROM products",
    "INSERT INTO reviews (id, product_id, stars) VALUES ({n}, 1 + {n} % 5, {n} % 3)",
    "SELECT COUNT(*) FROM reviews",
    "DELETE FROM reviews WHERE id = {n} - 8",
]


class Application:
    """Runs one statement after the other in a thread, and records how long each operation has made one wait."""

    def __init__(self, engine: Engine) -> None:
        self.errors: list[str] = []
        self.longest_waits: dict[str, float] = {}
        self._engine = engine
        self._operation = "nothing"
        self._count = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        stopping = threading.Event()
        thread = threading.Thread(target=self._run, args=[stopping], daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join()

    @contextmanager
    def during(self, operation: str) -> Iterator[None]:
        self._operation = operation
        yield
        self.make_progress()
        assert not self.errors

    def make_progress(self) -> None:
        goal = self._count + 2 * len(STATEMENTS)
        wait_until(lambda: self._count >= goal or self.errors)

    def _run(self, stopping: threading.Event) -> None:
        with self._engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            if self._engine.name == "postgresql":
                connection.execute(text(f"SET lock_timeout = '{MAX_BLOCKED_SECONDS}s'"))
            else:
                connection.execute(text(f"SET SESSION lock_wait_timeout = {MAX_BLOCKED_SECONDS}"))

            for statement in itertools.cycle(STATEMENTS):
                self._count += 1
                started_at = time.monotonic()
                try:
                    connection.execute(text(statement.format(n=self._count)))
                except Exception as error:  # noqa: BLE001 - The test fails for any error.
                    self.errors.append(f"{self._operation}: {error}")

                wait = round(time.monotonic() - started_at, 2)
                self.longest_waits[self._operation] = max(wait, self.longest_waits.get(self._operation, 0))
                if stopping.wait(0.01):
                    return


class Site:
    """The users of one database. The migrating user is replaced by `rotate`."""

    def __init__(self, accounts: Accounts) -> None:
        self.accounts = accounts
        self.relay_user = accounts.create("relay")
        self.writer = accounts.create("writer")
        if accounts.is_postgres:
            self._owner = accounts.create("owner")
            accounts.execute(f"GRANT ALL ON SCHEMA public TO {self._owner}")
            owner = accounts.connect(self._owner)
            create_tables(owner)
            Pillarbox(owner, broker="database").install()
            accounts.execute(
                f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {self.relay_user}"
            )
            accounts.execute(f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {self.relay_user}")
        else:
            create_tables(accounts.admin)
            accounts.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {accounts.database}.* TO {self.relay_user}")

        for table in Base.metadata.tables:
            accounts.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {self.writer}")
        products = ", ".join(f"({number}, 'new', 1)" for number in range(1, 6))
        accounts.execute("INSERT INTO brands VALUES (1, 'acme')")
        accounts.execute(f"INSERT INTO products (id, name, brand_id) VALUES {products}")
        self.rotate()

    def rotate(self) -> None:
        self.migrator = self.accounts.create("migrator")
        if self.accounts.is_postgres:
            self.accounts.execute(f"GRANT {self._owner} TO {self.migrator}")
        else:
            self.accounts.execute(f"GRANT ALL ON {self.accounts.database}.* TO {self.migrator}")
            self.accounts.allow_triggers(self.migrator)

    def declare(self, user: str, depends_on: list[str], before: Callable[[], object] = bool) -> Pillarbox:
        def to_event(product: Product, deleted: bool) -> Event:
            if deleted:
                return Event({}, type="deleted", key=str(product.id))

            before()
            values = {"name": product.name, "brand": product.brand.name}
            if "reviews" in depends_on:
                values["reviews"] = len(product.reviews)
            return Event(values, type="changed", key=str(product.id))

        box = Pillarbox(self.accounts.connect(user), broker="database", routes=ROUTES, run_relay=True)
        box.publish(Product, to_event, depends_on=depends_on)
        return box

    @contextmanager
    def old_transaction(self) -> Iterator[None]:
        """Read all tables from one snapshot, as a backup does."""
        with self.accounts.admin.connect().execution_options(isolation_level="REPEATABLE READ") as connection:
            for table in Base.metadata.tables:
                connection.execute(text(f"SELECT * FROM {table}"))
            yield

    def is_copy_exact(self) -> bool:
        events = self.accounts.execute("SELECT event_key, payload FROM pillarbox_event ORDER BY id")
        rows = self.accounts.execute("""
            SELECT p.id, p.name, b.name, (SELECT COUNT(*) FROM reviews r WHERE r.product_id = p.id)
            FROM products p JOIN brands b ON b.id = p.brand_id
        """)
        copy = {key: json.loads(bytes(payload)) for key, payload in events}
        return copy == {str(key): {"name": name, "brand": brand, "reviews": count} for key, name, brand, count in rows}


@pytest.mark.matrix("each_case_and_database")
@pytest.mark.timeout(300)
@on_databases("postgres", "mysql", "mariadb")
def test_no_statement_fails_or_stays_blocked_and_the_copy_ends_exact(
    accounts: Accounts, inline: Inline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.db.migrations.triggers.base.RETRY_SECONDS", 0)
    monkeypatch.setattr("pillarbox.core.rows.background._TAKEOVER_SECONDS", 0.5)
    site = Site(accounts)
    application = Application(accounts.connect(site.writer))

    def beside_old_transaction(operation: Callable[[], object]) -> None:
        """The operation ends before the old transaction does. If it gives up, it succeeds afterwards."""
        with ThreadPoolExecutor(1) as pool, site.old_transaction():
            attempt = pool.submit(operation)
            wait_until(lambda: attempt.done() or application.errors)
            assert not application.errors

        if error := attempt.exception():
            assert "PB-009" in str(error)
            with monkeypatch.context() as patch:
                patch.setattr("pillarbox.db.migrations.triggers.base.RETRY_SECONDS", 60)
                operation()

    def deploy(depends_on: list[str]) -> None:
        beside_old_transaction(site.declare(site.migrator, depends_on).install)
        relay.close()
        relay.enter_context(site.declare(site.relay_user, depends_on).running())

    def unpublish() -> None:
        url = accounts.connect(site.migrator).url.render_as_string(hide_password=False)
        result = inline.run("unpublish", "products", "--yes", "--database", url)
        assert result.code == 0, result.err

    with ExitStack() as relay:
        with application.running():
            with application.during("install"):
                deploy(["brand", "reviews"])
            with application.during("change depends_on"):
                deploy(["brand"])
            with application.during("roll back"):
                deploy(["brand", "reviews"])

            with application.during("migrate two tables"), accounts.connect(site.migrator).begin() as migration:
                migration.execute(text("ALTER TABLE brands ADD COLUMN country TEXT"))
                accounts.execute("UPDATE products SET name = 'meanwhile' WHERE id = 1")
                time.sleep(1.5)  # PostgreSQL looks for a deadlock once, a second after a session has begun to wait.
                migration.execute(text("ALTER TABLE products ADD COLUMN weight INTEGER"))

            with application.during("rotate the user"):
                former = site.migrator
                site.rotate()
                deploy(["brand", "reviews"])
                accounts.drop(former)

            with application.during("freeze the builder"), site.old_transaction():
                relay.close()
                with frozen_builder(site, monkeypatch):
                    relay.enter_context(site.declare(site.relay_user, ["brand", "reviews"]).running())
                    count_events = "SELECT COUNT(*) FROM pillarbox_event"
                    before = accounts.execute(count_events)
                    wait_until(lambda: accounts.execute(count_events) != before)

        wait_until(site.is_copy_exact)

    with application.running(), application.during("unpublish"):
        beside_old_transaction(unpublish)
    assert accounts.execute("SELECT COUNT(*) FROM pillarbox_marker") == [(0,)]
    print("the longest waits in seconds:", application.longest_waits)


@contextmanager
def frozen_builder(site: Site, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Stop a builder in the middle of a batch. To the server, it looks like a suspended process."""
    is_frozen, thawed = threading.Event(), threading.Event()

    def freeze() -> None:
        is_frozen.set()
        thawed.wait()

    box = site.declare(site.relay_user, ["brand", "reviews"], freeze)
    builder = create_builder(box, site.accounts.connect(site.relay_user))
    with ThreadPoolExecutor(1) as pool:
        try:
            with monkeypatch.context() as patch:
                patch.setattr("pillarbox.core.rows.sql.transactions.IDLE_SECONDS", 2)
                batch = pool.submit(list, builder.check())
                assert is_frozen.wait(60), batch
            yield
        finally:
            thawed.set()


@pytest.mark.matrix("each_case_and_database")
@on_databases("postgres", "mysql")
def test_dropping_a_trigger_is_tried_again_until_the_old_transaction_ends(accounts: Accounts) -> None:
    site = Site(accounts)
    site.declare(site.migrator, ["brand", "reviews"]).install()
    waiting = "SELECT 1 FROM pg_locks WHERE NOT granted AND relation = 'reviews'::regclass"
    if not accounts.is_postgres:
        waiting = "SELECT 1 FROM information_schema.processlist WHERE db = DATABASE() AND state LIKE '%metadata lock'"

    with ThreadPoolExecutor(1) as pool:
        with site.old_transaction():
            installation = pool.submit(site.declare(site.migrator, ["brand"]).install)
            wait_until(lambda: accounts.execute(waiting))
            accounts.execute("SELECT * FROM reviews")  # This returns when the first attempt has ended.

        assert "dropped" in installation.result(60)[-1]
