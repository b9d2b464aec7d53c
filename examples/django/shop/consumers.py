from pillarbox import Received
from pillarbox.frameworks.django import Consumer

from .models import Reservation
from .orders import OrderPlaced

stock = Consumer("stock", sources=["orders"])


@stock.on
def reserve(event: Received[OrderPlaced]):
    Reservation.objects.create(order_id=event.aggregate[1])
