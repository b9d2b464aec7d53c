"""The events that the two services exchange. They are the only contract between them."""

from dataclasses import dataclass

from pillarbox import event_type


@event_type("order.placed", version=1)
@dataclass(frozen=True, slots=True)
class OrderPlaced:
    """An order was accepted and needs its goods reserved."""

    number: str
    item: str
    quantity: int


@event_type("stock.reserved", version=1)
@dataclass(frozen=True, slots=True)
class StockReserved:
    """The goods for an order were reserved."""

    number: str


@event_type("stock.refused", version=1)
@dataclass(frozen=True, slots=True)
class StockRefused:
    """There is not enough stock, so the order must be cancelled."""

    number: str
    reason: str
