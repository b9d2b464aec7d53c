"""``delay`` and ``@once`` in Django's transactions."""

from contextlib import suppress
from unittest.mock import patch

import pytest
from case_tasks import app, reserve
from django.db import DatabaseError, connection
from django.db.transaction import atomic
from django.test import TestCase, TransactionTestCase
from shop.models import Reservation

from pillarbox import PillarboxError
from pillarbox.frameworks.django import captured_events, clear_tables
from pillarbox.frameworks.django.celery import delay, delay_using, once

from .case_adding import column, count_events, with_settings


@app.task
@once("stock")
def swallow_database_error(failing_query):
    Reservation.objects.create(order_id=1)
    with suppress(DatabaseError):
        failing_query()


class Tasks(TestCase):
    def test_a_task_is_discarded_when_its_atomic_block_rolls_back(self):
        with captured_events() as events, atomic():
            task_id = delay(reserve, 1)
            with suppress(KeyError), atomic():
                delay(reserve, 2)
                raise KeyError
        event = events.one(reserve.name)
        assert (str(event.id), event.payload[0]) == (task_id, [1])

    def test_a_method_is_stored_unless_it_is_mocked(self):
        with captured_events() as events, atomic():
            with patch.object(app, "send_task") as mock:
                delay(app.send_task, "mail.send", [1])
            delay(app.send_task, "mail.send", [2])

        mock.assert_called_once_with("mail.send", [1])
        assert events.one("mail.send").payload[0] == [2]

    def test_invalid_calls_are_refused(self):
        with pytest.raises(PillarboxError, match=r"PB-020.*delay\(\) is outside"):
            delay(reserve, 1)
        with atomic(), pytest.raises(PillarboxError, match=r"PB-020.*'other'"):
            delay_using("other", reserve, 1)
        with atomic(), pytest.raises(TypeError, match="order_id"):
            delay(reserve)

    def test_an_eager_task_runs_once_after_the_commit(self):
        app.conf.task_always_eager = True
        self.addCleanup(app.conf.update, task_always_eager=False)
        with self.captureOnCommitCallbacks(execute=True), atomic():
            task_id = delay(reserve, 1)
            assert not Reservation.objects.exists()
        reserve.apply([2], task_id=task_id, throw=True)
        assert Reservation.objects.get().order_id == 1

    def test_a_task_that_swallows_a_transaction_breaking_error_does_not_succeed(self):
        with pytest.raises(PillarboxError, match="PB-043"):
            swallow_database_error.apply([Reservation.objects.create], task_id="t-1", throw=True)
        result = swallow_database_error.apply(
            [lambda: connection.cursor().execute("SELECT * FROM nowhere")], task_id="t-1"
        )
        assert result.successful() == Reservation.objects.exists() == (connection.vendor != "postgresql")


@app.task
@once("stock", using="other")
def reserve_elsewhere(order_id):
    Reservation.objects.using("other").create(order_id=order_id)
    if order_id == 1:
        raise KeyError


@app.task
@once("stock", using="other")
def swallow_database_error_elsewhere():
    with suppress(DatabaseError):
        Reservation.objects.using("other").create()


class OnAnotherDatabase(TestCase):
    databases = "__all__"

    def setUp(self):
        self.enterContext(with_settings(DATABASES=["default", "other"]))

    def test_a_task_is_stored_in_the_chosen_database(self):
        with atomic(), atomic("other"):
            delay_using("other", reserve, 1)
        assert (count_events(), count_events("other")) == (0, 1)

    def test_an_eager_task_waits_for_the_commit_of_the_chosen_database(self):
        self.enterContext(patch.dict(app.conf.changes, task_always_eager=True))
        with self.captureOnCommitCallbacks(using="other") as callbacks, atomic("other"):
            delay_using("other", reserve, 1)
        assert len(callbacks) == 1

    def test_a_task_commits_its_inbox_record_with_its_writes(self):
        for order_id in (1, 2, 3):
            reserve_elsewhere.apply([order_id], task_id="t-1")

        assert column("SELECT order_id FROM shop_reservation", "other") == [2]
        assert column("SELECT COUNT(*) FROM pillarbox_inbox_event", "other") == [1]

    def test_a_task_that_breaks_its_transaction_does_not_succeed(self):
        with pytest.raises(PillarboxError, match="PB-043"):
            swallow_database_error_elsewhere.apply(task_id="t-1", throw=True)


class PartialCommits(TransactionTestCase):
    available_apps = ("shop", "pillarbox.frameworks.django")

    def test_a_partly_committed_task_is_neither_skipped_nor_repeated(self):
        self.addCleanup(clear_tables)
        for step in (lambda: (connection.connection.commit(), 1 / 0), lambda: None):
            with pytest.raises(PillarboxError, match="PB-054"):
                swallow_database_error.apply([step], task_id="t-1", throw=True)
        assert Reservation.objects.count() == 1
