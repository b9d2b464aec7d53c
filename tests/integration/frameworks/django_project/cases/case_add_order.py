"""An event that is added before its row is saved follows the order of the row's changes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest import skipIf
from unittest.mock import patch

import pytest
from asgiref.sync import sync_to_async
from django.db import ProgrammingError, connection, connections, transaction
from django.db.transaction import atomic
from django.test import TransactionTestCase
from shop.models import Order

from pillarbox import Event
from pillarbox.core.outbox.sql import overtaking
from pillarbox.errors import ImplicitCommitError
from pillarbox.frameworks.django import clear_tables, outbox

from .case_adding import column


def add(name):
    outbox.add(Event({}, type=name, key="1"), to="orders")


def overtake():
    def write():
        with closing(connections["default"]), atomic():
            Order.objects.update(total=2)
            add("other")

    with ThreadPoolExecutor() as executor:
        executor.submit(write).result()


def failing_check():
    return patch.object(overtaking, "move_if_overtaken", side_effect=TimeoutError)


def queued():
    return column("SELECT event_type FROM pillarbox_event e JOIN pillarbox_ready r ON r.id = e.id ORDER BY e.id")


@skipIf(connection.vendor == "sqlite", "SQLite has one writer at a time")
class Overtaking(TransactionTestCase):
    available_apps = ("shop", "pillarbox.frameworks.django")

    def setUp(self):
        self.addCleanup(clear_tables)
        self.order = Order.objects.create(total=1)

    def add_and_save(self):
        with atomic():
            add("mine")
            overtake()
            self.order.save()

    def test_an_overtaken_event_moves_behind_the_earlier_change(self):
        self.add_and_save()
        self.add_and_save()
        assert queued() == ["other", "mine", "other", "mine"]

    async def test_it_also_moves_in_async_code(self):
        await sync_to_async(self.add_and_save)()
        assert await sync_to_async(queued)() == ["other", "mine"]

    def test_only_the_events_that_remain_after_savepoints_move(self):
        with atomic():
            with atomic():
                add("first")

            overtake()
            with atomic():
                add("undone")
                transaction.set_rollback(True)

            savepoint = transaction.savepoint()
            add("undone")
            transaction.savepoint_rollback(savepoint)

            self.order.save()
            add("mine")

        assert queued() == ["other", "first", "mine"]

    def test_callproc_counts_as_a_write(self):
        update = "UPDATE shop_order SET total = 3"
        kind, definition = "PROCEDURE", update
        if connection.vendor == "postgresql":
            kind, definition = "FUNCTION", f"RETURNS void AS '{update}' LANGUAGE sql"

        with connection.cursor() as cursor:
            cursor.execute(f"CREATE {kind} set_total() {definition}")
        self.addCleanup(lambda: connection.cursor().execute(f"DROP {kind} set_total"))

        for logs_queries in (False, True):
            connection.close()  # A connection's first cursor must be watched too.
            with self.settings(DEBUG=logs_queries), connection.cursor() as cursor, atomic():
                add("mine")
                overtake()
                cursor.callproc("set_total")

        assert (Order.objects.get().total, queued()) == (3, ["other", "mine", "other", "mine"])

    def test_a_statement_that_would_commit_without_the_move_is_refused(self):
        with atomic(), connection.cursor() as cursor:
            self.add_and_save()
            for statement in ("COMMIT", "XA PREPARE 'x'" if connection.vendor == "mysql" else "END"):
                with pytest.raises(ImplicitCommitError):
                    cursor.execute(statement)

        assert queued() == ["other", "mine"]

    def test_a_block_that_saves_first_runs_no_further_statement(self):
        self.add_and_save()
        with failing_check(), atomic():
            self.order.save()
            add("last")

        assert queued() == ["other", "mine", "last"]

    def test_an_error_of_the_driver_is_raised_as_djangos(self):
        def fail(executor, _own):
            executor.fetch_all("SELECT id FROM no_such_table", ())

        with pytest.raises(ProgrammingError), patch.object(overtaking, "move_if_overtaken", fail):
            self.add_and_save()

        assert Order.objects.get().total == 2

    def test_a_failed_move_rolls_the_block_back(self):
        with pytest.raises(TimeoutError), failing_check():
            self.add_and_save()

        assert (Order.objects.get().total, column("SELECT event_type FROM pillarbox_event")) == (2, ["other"])

    def test_committed_events_do_not_move_again_if_autocommit_is_off(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        self.add_and_save()
        transaction.commit()

        overtake()
        self.order.save()
        transaction.commit()

        assert queued() == ["other", "mine", "other"]
        transaction.commit()
