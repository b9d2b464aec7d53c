from dataclasses import dataclass
from decimal import Decimal

from django.db import transaction

from pillarbox import Event, event_type
from pillarbox.frameworks.django import outbox

from .models import Order


@event_type("order.placed")
@dataclass
class OrderPlaced:
    total: Decimal


def place_order(total):
    with transaction.atomic():
        order = Order.objects.create(total=total)
        event = Event(OrderPlaced(order.total), aggregate=("order", order.pk))
        outbox.add(event, to="orders")
    return order
