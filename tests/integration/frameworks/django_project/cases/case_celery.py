"""``delay`` and ``@once`` in Django's transactions."""

from contextlib import suppress

import pytest
from case_tasks import app, reserve
from django.db import DatabaseError, connection
from django.db.transaction import atomic
from django.test import TestCase
from shop.models import Reservation

from pillarbox import PillarboxError
from pillarbox.django import captured_events
from pillarbox.django.celery import delay, delay_using, once


@app.task
@once("stock")
def careless(mistake):
    Reservation.objects.create(order_id=1)
    with suppress(DatabaseError):
        mistake()


class Tasks(TestCase):
    def test_a_task_goes_with_its_block(self):
        with captured_events() as events, atomic():
            task_id = delay(reserve, 1)
            with suppress(KeyError), atomic():
                delay(reserve, 2)
                raise KeyError
        event = events.one(reserve.name)
        assert (str(event.id), event.payload[0]) == (task_id, [1])

    def test_mistakes_are_refused(self):
        with pytest.raises(PillarboxError, match=r"PB-020.*delay\(\) is outside"):
            delay(reserve, 1)
        with atomic(), pytest.raises(PillarboxError, match=r"PB-020.*'other'"):
            delay_using("other", reserve, 1)
        with atomic(), pytest.raises(TypeError, match="order_id"):
            delay(reserve)

    def test_an_eager_task_runs_on_commit_and_once(self):
        app.conf.task_always_eager = True
        self.addCleanup(app.conf.update, task_always_eager=False)
        with self.captureOnCommitCallbacks(execute=True), atomic():
            task_id = delay(reserve, 1)
            assert not Reservation.objects.exists()
        reserve.apply([2], task_id=task_id, throw=True)
        assert Reservation.objects.get().order_id == 1

    def test_a_swallowed_error_is_no_success(self):
        with pytest.raises(PillarboxError, match="PB-043"):
            careless.apply([Reservation.objects.create], task_id="t-1", throw=True)
        result = careless.apply([lambda: connection.cursor().execute("SELECT * FROM nowhere")], task_id="t-1")
        assert result.successful() == Reservation.objects.exists() == (connection.vendor != "postgresql")
