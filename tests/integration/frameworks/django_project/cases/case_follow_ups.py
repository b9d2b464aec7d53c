"""``deliver_to`` delivers the events that Django handlers add."""

from datetime import UTC, datetime, timedelta

from django.db.transaction import atomic
from django.test import TestCase
from shop.models import Reservation
from shop.orders import place_order

from pillarbox import Event
from pillarbox.frameworks.django import Consumer, captured_events, outbox


class FollowUpEvents(TestCase):
    def test_deliver_all_runs_the_consumers_of_the_project(self):
        with captured_events() as events:
            place_order(1)

        assert (events.deliver_all().applied, Reservation.objects.count()) == (1, 1)

    def test_follow_up_events_are_delivered_after_the_capturing_block_has_ended(self):
        consumer = Consumer("follow-ups", sources=["orders"])
        tomorrow = datetime.now(UTC) + timedelta(days=1)
        handled = []

        def handle(event):
            handled.append(event.type)
            if event.type == "placed":
                outbox.add(Event({}, type="paid"), to="orders")

        for event_type in ("placed", "paid", "expired"):
            consumer.on(event_type)(handle)

        with captured_events() as events, atomic():
            outbox.add(Event({}, type="expired"), to="orders", available_at=tomorrow)
            outbox.add(Event({}, type="placed"), to="orders")
        events.deliver_to(consumer, at=tomorrow)

        assert handled == ["placed", "paid", "expired"]

    def test_another_services_event_is_delivered_after_the_earlier_ones_were_cleared(self):
        consumer = Consumer("follow-ups", sources=["orders"])
        handled = []

        def handle(event):
            handled.append(event.type)
            if event.type == "placed":
                outbox.add(Event({}, type="paid"), to="orders")

        for event_type in ("placed", "paid", "setup"):
            consumer.on(event_type)(handle)

        with captured_events() as events, atomic():
            outbox.add(Event({}, type="setup"), to="orders")
        events.clear()
        events.deliver_to(consumer, Event({}, type="placed"))

        assert handled == ["placed", "paid"]
        assert events.one().type == "paid"
