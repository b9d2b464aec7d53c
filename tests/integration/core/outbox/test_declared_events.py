"""An event's class declares its aggregate and destination, so that `add` and `on` need nothing else."""

import tracemalloc
from dataclasses import dataclass

import msgspec
import pydantic
import pytest
from sqlalchemy.orm import Session

from pillarbox import Event, Pillarbox, Received, event_type, sqlite_engine
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.errors import (
    AggregateIdMissingError,
    InvalidEventError,
    InvalidHandlerError,
    NoDestinationError,
    ReturnedEventError,
    TransactionTooLargeError,
)
from pillarbox.ops.asyncapi import build_document


@event_type("declared.placed", aggregate="order", to="orders")
@dataclass(slots=True)
class Placed:
    order_id: int | None


@event_type("declared.paid", aggregate="order", id_field="number", to=["orders", "billing"])
class Paid(msgspec.Struct):
    number: str


@event_type("declared.misspelled", aggregate="order", to="orders")
class Misspelled(pydantic.BaseModel):
    id: int


@pytest.fixture
def box(tmp_path):
    engine = sqlite_engine(f"sqlite:///{tmp_path}/shop.db")
    box = Pillarbox(engine, broker="database")
    box.install()
    yield box
    engine.dispose()


def add(box, *events, to=None):
    with box.database.begin() as connection:
        box.add_all(connection, events, to)


def test_the_class_gives_the_aggregate_the_key_and_the_destinations(box, pillarbox_outbox):
    add(box, Placed(0), Paid("A7"))

    placed, paid = pillarbox_outbox.committed()
    assert (placed.aggregate, placed.key, placed.to) == (("order", "0"), "0", "orders")
    assert (paid.key, [destination.name for destination in paid.destinations]) == ("A7", ["orders", "billing"])


def test_an_event_overrides_only_what_it_sets(box, pillarbox_outbox):
    add(box, Event(Placed(1), headers={"tenant": "a"}), Event(Placed(None), aggregate=("cart", 2)))

    assert [(event.aggregate, event.to) for event in pillarbox_outbox.committed()] == [
        (("order", "1"), "orders"),
        (("cart", "2"), "orders"),
    ]


def test_the_call_overrides_the_route_and_the_route_overrides_the_class(box, pillarbox_outbox):
    routed = Pillarbox(box.database, broker="database", routes={Placed: "routed"})
    add(routed, Placed(1))
    add(routed, Placed(1), to="passed")

    assert [event.to for event in pillarbox_outbox.committed()] == ["routed", "passed"]


@pytest.mark.parametrize(
    ("event", "error", "pattern"),
    [
        (Placed(None), AggregateIdMissingError, "order_id is None"),
        (Paid(""), InvalidEventError, "aggregate id"),
        (Misspelled(id=1), InvalidEventError, "from the field 'order_id'.*id_field"),
        (Placed, InvalidEventError, "the class Placed itself"),
        ({"order_id": 1}, InvalidEventError, "got dict.*Wrap plain JSON"),
    ],
)
def test_an_event_without_an_id_or_a_type_is_refused(box, pillarbox_outbox, event, error, pattern):
    with pytest.raises(error, match=pattern):
        add(box, Placed(1), event)
    assert not pillarbox_outbox.committed()


def test_a_wrong_declaration_is_refused_at_import():
    with pytest.raises(InvalidEventError, match="no aggregate"):
        event_type("declared.wrong", id_field="id")
    with pytest.raises(NoDestinationError):
        event_type("declared.wrong", to=[])


def test_the_annotation_chooses_a_handlers_event_type(box, pillarbox_outbox):
    consumer = box.consumer("stock", sources=["orders"])
    seen = []

    @consumer.on
    def reserve(session: Session, event: Received[Placed]):
        seen.append(event.payload)

    @consumer.on(atomic=True)
    def notify(event: "Received[Placed]"):
        seen.append("notified")

    @consumer.on_batch
    def book(events: list[Received[Paid]], session: Session):
        seen.extend(event.payload for event in events)

    add(box, Placed(1), Paid("1"))
    pillarbox_outbox.deliver_to(consumer)

    assert seen == [Placed(1), "notified", Paid("1")]
    assert reserve.__name__ == "reserve"


@pytest.mark.parametrize("annotation", [Received, Received[dict], Received[Placed | Paid]])
def test_a_handler_whose_annotation_names_no_single_type_is_refused(box, annotation):
    def handle(event: annotation): ...

    with pytest.raises(InvalidHandlerError, match="do not say which event type"):
        box.consumer("stock", sources=["orders"]).on(handle)


def test_a_handler_that_returns_a_declared_event_must_have_added_it(box, pillarbox_outbox):
    consumer = box.consumer("stock", sources=["orders"])

    @consumer.on
    def pay(event: Received[Placed], session: Session):
        if event.payload.order_id == 1:
            box.add(session, Event(Paid("1"), key="other"), to="billing")
        return Paid("1")

    add(box, Placed(1))
    assert pillarbox_outbox.deliver_to(consumer).applied == 1

    add(box, Placed(2))
    with pytest.raises(ReturnedEventError):
        pillarbox_outbox.deliver_to(consumer)


def test_the_asyncapi_document_has_the_declared_destinations():
    document, unrouted = build_document("shop", "1", ResolvedBroker(), {Placed: "routed"}, [], [Placed, Paid])

    assert ({channel["address"] for channel in document["channels"].values()}, unrouted) == (
        {"routed", "orders", "billing"},
        [],
    )


def test_add_all_refuses_a_large_call_within_twice_the_limit_of_memory(box):
    documents = (Event({"text": "x" * 900_000}, type="saved") for _ in range(100))

    tracemalloc.start()
    try:
        with pytest.raises(TransactionTooLargeError, match="more than 17,1"), box.database.begin() as connection:
            box.add_all(connection, documents, to="documents")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 2 * 16 * 1024 * 1024
    assert len(list(documents)) == 80
