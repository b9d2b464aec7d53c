"""From Python 3.14, an annotation may use a name that is imported only under TYPE_CHECKING."""

import inspect
import sys
from typing import TYPE_CHECKING

import pytest
from celery import Celery
from sqlalchemy.orm import sessionmaker

from pillarbox import Consumer, Received, install, relay_for, sqlite_engine
from pillarbox.effects import Effects
from pillarbox.errors import InvalidHandlerError
from pillarbox.frameworks import celery, dramatiq, faststream
from tests.support.brokers.memory_publisher import MemoryPublisher

if TYPE_CHECKING:
    from decimal import Decimal  # noqa: TC004

pytestmark = pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are lazy from Python 3.14")


def make_consumer() -> Consumer:
    return Consumer("stock", database="sqlite://", broker="database", sources=["orders"])


def test_the_return_type_of_a_handler_need_not_exist() -> None:
    consumer = make_consumer()

    @consumer.on("order.placed")
    def reserve(event: Received[dict]) -> Decimal | None: ...

    assert consumer.event_types == ("order.placed",)


def test_undefined_payload_type_is_rejected_with_advice() -> None:
    def reserve(event: Received[Decimal]) -> None: ...

    with pytest.raises(InvalidHandlerError, match=r"Decimal.*TYPE_CHECKING"):
        make_consumer().on("order.placed")(reserve)


def test_once_accepts_parameter_types_that_do_not_exist() -> None:
    from pillarbox.frameworks.django.celery import once as django_once

    def bill(total: Decimal, session) -> None: ...

    app = Celery(set_as_current=False)
    task = app.task(celery.once("billing")(bill), shared=False)
    assert list(inspect.signature(task.run).parameters) == ["total"]
    for once in (dramatiq.once("billing"), faststream.once("billing", sessionmaker()), django_once("billing")):
        assert callable(once(bill))


def test_effects_and_publishers_accept_types_that_do_not_exist() -> None:
    class Publisher(MemoryPublisher):
        def publish(self, messages: Decimal, unordered=()) -> Decimal: ...

    def charge(key: str) -> Decimal:
        return 1

    engine = sqlite_engine("sqlite://")
    install(engine)
    assert Effects("billing", engine).call("event-1", "charge", charge) == 1
    relay_for("sqlite:///unused.db", Publisher())
