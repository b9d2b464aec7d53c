from pillarbox.frameworks.django import Consumer

from .models import Reservation
from .orders import OrderPlaced

stock = Consumer("stock", sources=["orders"])


@stock.on(OrderPlaced)
def reserve(event):
    Reservation.objects.create(order_id=event.aggregate[1])
