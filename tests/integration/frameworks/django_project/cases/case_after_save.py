"""``outbox.add`` in a ``post_save`` receiver needs a ``save()`` that has not committed yet."""

from contextlib import contextmanager
from unittest.mock import patch

from asgiref.sync import sync_to_async
from django.db.models import Model
from django.db.models.signals import post_delete, post_save
from django.db.transaction import atomic
from django.test import TestCase, TransactionTestCase
from shop.models import Order

from pillarbox import Event
from pillarbox.frameworks.django import captured_events, clear_tables, outbox

from .case_adding import count_events, refused
from .case_outbox_task import app, bill
from .case_task_backend import reserve

REMEDY = r"(?s)PB-020.*Override Order\.save\(\), and call super\(\)\.save\(\) inside"


@contextmanager
def receiving(receiver, signal=post_save):
    signal.connect(receiver, sender=Order)
    try:
        yield
    finally:
        signal.disconnect(receiver, sender=Order)


def add(**_):
    outbox.add(Event({}, type="order.saved", key="1"), to="orders")


def add_in_own_block(**_):
    with atomic():
        add()


async def add_from_coroutine(**_):
    await sync_to_async(add_in_own_block)()


def save_again_and_add(instance, created, **_):
    if created:
        with atomic():
            instance.save()
            add()


@app.task(name="add_event", shared=False)
def add_event():
    add_in_own_block()


class ReceiverCases:
    def test_a_receiver_of_a_committed_save_is_refused(self):
        for receiver in add, add_in_own_block, add_from_coroutine, save_again_and_add:
            with self.subTest(receiver.__name__), receiving(receiver), refused(REMEDY):
                Order.objects.create(total=1)

        assert count_events() == 0

    def test_the_remedy_stores_the_row_and_the_event(self):
        def save(order, **options):
            with atomic():
                Model.save(order, **options)

        with receiving(add_in_own_block), patch.object(Order, "save", save):
            Order.objects.create(total=1)

        assert (Order.objects.count(), count_events()) == (1, 1)

    def test_an_earlier_committed_save_does_not_affect_later_calls(self):
        order = Order(total=1)
        with receiving(add_in_own_block):
            with refused(REMEDY):
                order.save()

            add_in_own_block()
            with atomic():
                post_save.send(Order, instance=order, created=False)  # as after bulk_update()
                order.save()

        assert count_events() == 3

    def test_djangos_own_blocks_count(self):
        with receiving(add), receiving(add, post_delete):
            order, _ = Order.objects.get_or_create(total=1)
            order.delete()

        assert count_events() == 2

    def test_a_save_on_another_database_does_not_count(self):
        with receiving(add), atomic():
            Order.objects.using("other").create(total=1)

        assert count_events() == 1

    def test_a_receiver_may_call_tasks(self):
        def call_tasks(**_):
            bill.delay(1)
            reserve.enqueue(1)
            add_event.apply(throw=True)

        with captured_events(), receiving(call_tasks):
            Order.objects.create(total=1)
            assert count_events() == 3


class InProduction(ReceiverCases, TransactionTestCase):
    available_apps = ("shop", "pillarbox.frameworks.django")
    databases = frozenset({"default", "other"})

    def setUp(self):
        self.addCleanup(clear_tables)


class InATestCase(ReceiverCases, TestCase):
    databases = frozenset({"default", "other"})
