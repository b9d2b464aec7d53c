"""Validation of handler signatures and consumer arguments at registration time."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest
from fastapi import Depends
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.errors import (
    DuplicateEventTypeError,
    InvalidConsumerError,
    InvalidHandlerError,
    InvalidUrlError,
    UndeclaredEventTypeError,
)
from pillarbox.events.types import event_type
from pillarbox_lab.brokers import make_source

if TYPE_CHECKING:
    from nowhere import OnlyForTypeCheckers


@event_type("order.created")
@dataclass(frozen=True, slots=True)
class OrderCreated:
    total: str


@event_type("order.paid")
@dataclass(frozen=True, slots=True)
class OrderPaid:
    total: str


@pytest.fixture
def consumer() -> Consumer:
    return Consumer("stock", database="sqlite://", broker="database", sources=["orders"])


def test_creating_a_consumer_does_not_connect_to_the_database_or_the_broker(consumer: Consumer) -> None:
    assert consumer.event_types == ()
    Consumer("stock", database="postgresql+psycopg://nowhere/x", broker="kafka://nowhere:1", sources=["orders"])


def test_a_handler_is_returned_unchanged(consumer: Consumer) -> None:
    def reserve(event: Received[OrderCreated], session: Session) -> None: ...

    assert consumer.on(OrderCreated)(reserve) is reserve
    assert consumer.event_types == ("order.created",)


def test_parameters_are_found_by_annotation_in_any_order_and_under_any_name(consumer: Consumer) -> None:
    @consumer.on(OrderCreated)
    def first(db: Session, what: Received[OrderCreated]) -> None: ...

    @consumer.on("order.created")
    def second(c: Connection, /, e: Received[dict[str, Any]]) -> None: ...

    @consumer.on(OrderCreated, atomic=True)
    def three(*, e: Received) -> None: ...

    handlers = runtime_of(consumer).handlers.for_type("order.created")
    assert [handler.signature.roles for handler in handlers] == [
        (("db", "session"), ("what", "event")),
        (("c", "connection"), ("e", "event")),
        (("e", "event"),),
    ]
    assert [handler.payload_type for handler in handlers] == [OrderCreated, dict[str, Any], OrderCreated]


def test_types_defined_in_the_same_function_are_resolved(consumer: Consumer) -> None:
    @event_type("local.happened")
    @dataclass
    class Happened:
        x: int

    @consumer.on(Happened)
    def handle(event: Received[Happened]) -> None: ...

    assert runtime_of(consumer).handlers.for_type("local.happened")[0].payload_type is Happened


def test_second_class_for_the_same_type_and_version_is_rejected(consumer: Consumer) -> None:
    @event_type("order.created")
    @dataclass
    class AnotherView:
        total: float

    @event_type("order.created", version=2)
    @dataclass
    class NextVersion:
        total: str

    @consumer.on(OrderCreated)
    def first(event: Received[OrderCreated]) -> None: ...

    @consumer.on(OrderCreated)
    def again(event: Received[OrderCreated]) -> None: ...

    @consumer.on("order.created")
    def plain(event: Received[Any]) -> None: ...

    @consumer.on(NextVersion)
    def newer(event: Received[NextVersion]) -> None: ...

    with pytest.raises(
        DuplicateEventTypeError,
        match=r"Version 1 of 'order.created' is already declared by .*OrderCreated.*AnotherView",
    ):

        @consumer.on(AnotherView)
        def other(event: Received[AnotherView]) -> None: ...

    assert len(runtime_of(consumer).handlers.for_type("order.created")) == 4


def test_methods_and_callable_objects_can_be_handlers(consumer: Consumer) -> None:
    class Handlers:
        def reserve(self, event: Received[OrderCreated]) -> None: ...

        def __call__(self, event: Received[OrderCreated]) -> None: ...

    consumer.on(OrderCreated)(Handlers().reserve)
    consumer.on(OrderCreated)(Handlers())
    assert len(runtime_of(consumer).handlers.for_type("order.created")) == 2


def test_a_return_type_that_exists_only_for_type_checkers_does_not_matter(consumer: Consumer) -> None:
    @consumer.on(OrderCreated)
    def handle(event: Received[OrderCreated], note: int = 3) -> OnlyForTypeCheckers: ...

    assert consumer.event_types == ("order.created",)


def _missing(event: Received[OrderCreated], other: OnlyForTypeCheckers) -> None: ...
def _unannotated(event, session) -> None: ...  # type: ignore[no-untyped-def]
def _no_event(session: Session) -> None: ...
def _two_events(a: Received[OrderCreated], b: Received[OrderCreated]) -> None: ...
def _two_connections(e: Received[OrderCreated], a: Session, b: Connection) -> None: ...
def _star(event: Received[OrderCreated], *rest: Session) -> None: ...
def _async_session(event: Received[OrderCreated], session: AsyncSession) -> None: ...
def _unsupported_parameter(event: Received[OrderCreated], name: str) -> None: ...
def _other_type(event: Received[OrderPaid]) -> None: ...
def _optional(event: Received[OrderCreated], session: Session | None) -> None: ...
async def _async(event: Received[OrderCreated], session: Session) -> None: ...
def _generator(event: Received[OrderCreated]) -> Any:
    yield event


@pytest.mark.parametrize(
    ("handler", "expected_error"),
    [
        (_missing, "'OnlyForTypeCheckers' of parameter 'other' of handler '_missing' cannot be resolved"),
        (_unannotated, "'event' of handler '_unannotated' is not annotated"),
        (_no_event, "exactly one Received"),
        (_two_events, "exactly one Received"),
        (_two_connections, "more than one Session or Connection"),
        (_star, "'rest' of handler '_star' is not annotated"),
        (_async_session, "asynchronous"),
        (_unsupported_parameter, "'name' of handler '_unsupported_parameter' is annotated str"),
        (_other_type, "registered for 'order.created' but takes a payload of 'order.paid'"),
        (_optional, "'session' of handler '_optional' is annotated"),
        (_async, "'_async' is async"),
        (_generator, "is a generator"),
    ],
)
def test_invalid_signature_is_rejected_at_registration(consumer: Consumer, handler: Any, expected_error: str) -> None:
    with pytest.raises(InvalidHandlerError, match="PB-040") as caught:
        consumer.on(OrderCreated)(handler)
    assert expected_error in str(caught.value)
    assert consumer.event_types == ()


def test_a_handler_that_takes_the_payload_class_is_shown_the_correct_annotation(consumer: Consumer) -> None:
    def reserve(order: OrderCreated, session: Session) -> None: ...

    def reserve_all(orders: list[OrderCreated]) -> None: ...

    with pytest.raises(InvalidHandlerError, match=r"Write `order: Received\[OrderCreated\]`"):
        consumer.on(OrderCreated)(reserve)
    with pytest.raises(InvalidHandlerError, match=r"Write `orders: list\[Received\[OrderCreated\]\]`"):
        consumer.on_batch(OrderCreated)(reserve_all)


def test_a_class_without_an_event_type_cannot_be_registered(consumer: Consumer) -> None:
    with pytest.raises(UndeclaredEventTypeError):

        @consumer.on(dict)
        def handle(event: Received) -> None: ...


def test_undecodable_payload_type_is_rejected_at_registration(consumer: Consumer) -> None:
    """If this were detected only at runtime, every event would be dead-lettered."""
    with pytest.raises(InvalidHandlerError, match=r"PB-040.*unions"):

        @consumer.on("order.changed")
        def handle(event: Received[OrderCreated | OrderPaid]) -> None: ...


@pytest.mark.parametrize("name", ["", "x" * 101, "a/b", "with space", "a\n", None])
def test_invalid_consumer_name_is_rejected(name: Any) -> None:
    with pytest.raises(InvalidConsumerError, match="PB-041"):
        Consumer(name, database="sqlite://", broker="database", sources=["orders"])


@pytest.mark.parametrize("sources", [[], "orders", ["a", "a"], None])
def test_sources_must_be_a_list_of_distinct_names(sources: Any) -> None:
    with pytest.raises(InvalidConsumerError, match="PB-041"):
        Consumer("x", database="sqlite://", broker="database", sources=sources)


def test_unknown_broker_scheme_is_rejected_when_the_consumer_is_created() -> None:
    with pytest.raises(InvalidUrlError, match="amqp"):
        Consumer("x", database="sqlite://", broker="pulsar://x", sources=["orders"])


@pytest.mark.parametrize("decorator", ["on", "on_batch"])
def test_bare_decorator_is_rejected_if_the_annotation_names_no_event_type(consumer: Consumer, decorator: str) -> None:
    def on(event: Received) -> None: ...
    def on_batch(events: list[Received]) -> None: ...

    with pytest.raises(InvalidHandlerError, match=rf"@consumer\.{decorator}\("):
        getattr(consumer, decorator)({"on": on, "on_batch": on_batch}[decorator])


def test_batch_handler_must_take_a_list(consumer: Consumer) -> None:
    with pytest.raises(
        InvalidHandlerError,
        match=r"is annotated .*Received\[.*OrderCreated\].*one parameter with list\[Received\[T\]\] and",
    ):

        @consumer.on_batch(OrderCreated)
        def reserve(event: Received[OrderCreated]) -> None: ...


def test_unknown_broker_option_is_reported(consumer: Consumer) -> None:
    with pytest.raises(InvalidConsumerError, match=r"leese.*database://.*docs/reference/brokers"):
        make_source("database+sqlite:///log.db", "stock", ["orders"], {"leese": 3})


def test_depends_is_refused_unless_the_consumer_supplies_the_parameter(consumer: Consumer) -> None:
    def annotated(event: Received[OrderCreated], settings: Any = Depends(dict)) -> None: ...
    def bare(event: Received[OrderCreated], settings=Depends(dict)) -> None: ...  # type: ignore[no-untyped-def]
    def supplied(event: Received[OrderCreated], session: Session = Depends(dict)) -> None: ...

    for handler in (annotated, bare):
        with pytest.raises(InvalidHandlerError, match=r"'settings' .* uses Depends"):
            consumer.on(OrderCreated)(handler)
    assert consumer.on(OrderCreated)(supplied) is supplied
