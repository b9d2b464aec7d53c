"""The events that the two services exchange. They are the only contract between them."""

from dataclasses import dataclass

from pillarbox import event_type


@event_type("order.placed", aggregate="order", id_field="number", to="orders")
@dataclass(frozen=True, slots=True)
class OrderPlaced:
    """An order was accepted and needs its goods reserved."""

    number: str
    item: str
    quantity: int


@event_type("stock.reserved", aggregate="order", id_field="number", to="stock")
@dataclass(frozen=True, slots=True)
class StockReserved:
    """The goods for an order were reserved."""

    number: str


@event_type("stock.refused", aggregate="order", id_field="number", to="stock")
@dataclass(frozen=True, slots=True)
class StockRefused:
    """There is not enough stock, so the order must be cancelled."""

    number: str
    reason: str
