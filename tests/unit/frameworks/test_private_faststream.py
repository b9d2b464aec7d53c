"""The integration extends private classes of FastStream. These tests fail if an upgrade changes them."""

from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from typing import Any

import pytest

pytest.importorskip("faststream")

ADVICE = "Update pillarbox/frameworks/private_faststream.py."


def private_class(module: str, name: str) -> Any:
    module = f"faststream._internal.{module}"
    assert find_spec(module) is not None, f"FastStream no longer has the module {module}. {ADVICE}"
    assert hasattr(import_module(module), name), f"FastStream no longer has {module}.{name}. {ADVICE}"
    return getattr(import_module(module), name)


@pytest.mark.parametrize("name", ["_subscribers", "_recorder._outer_config", "is_test", "set_wrapped", "call_wrapped"])
def test_the_handler_wrapper_still_has_the_attribute(name: str) -> None:
    config = private_class("configs", "BrokerConfig")()
    wrapper = private_class("endpoint.call_wrapper", "HandlerCallWrapper")(lambda: None, config)

    try:
        attrgetter(name)(wrapper)
    except AttributeError:
        pytest.fail(f"FastStream no longer has HandlerCallWrapper.{name}. {ADVICE}")


def test_a_subscriber_still_registers_itself_in_the_wrapper_and_has_its_config() -> None:
    from faststream.nats import NatsBroker

    subscriber = NatsBroker().subscriber("orders")
    wrapper = subscriber(lambda: None)

    assert wrapper._subscribers == [subscriber], f"FastStream no longer fills HandlerCallWrapper._subscribers. {ADVICE}"
    assert hasattr(subscriber, "_outer_config"), f"FastStream's subscribers no longer have _outer_config. {ADVICE}"
