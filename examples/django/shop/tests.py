from django.test import TestCase

from pillarbox.frameworks.django import captured_events

from .consumers import stock
from .models import Reservation
from .orders import OrderPlaced, place_order


class OrderTests(TestCase):
    def test_an_order_reserves_stock_once(self):
        with captured_events() as events:
            place_order(20)
        assert events.one(OrderPlaced).payload.total == 20

        events.deliver_to(stock)
        events.deliver_to(stock, again=True)  # simulate a redelivery
        assert Reservation.objects.count() == 1
