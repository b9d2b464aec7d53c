"""The pytest plugin, which enables test mode and provides fixtures. pytest finds it through an entry point.

Test mode keeps a test run from publishing the events in the application's real database.
pytest loads this module wherever Pillarbox is installed, even for tests that do not use it. To keep pytest's startup
fast, the fixtures import their dependencies lazily.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from importlib import import_module
from typing import TYPE_CHECKING, Final

import pytest

from pillarbox.support import test_mode
from pillarbox.testing.loss_reports import LostEventsPlugin

if TYPE_CHECKING:
    from pillarbox.testing.recorder import OutboxRecorder

_LOSS_PLUGIN: Final = "pillarbox-lost-events"


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Enable test mode before any ``conftest.py`` can import and start the application."""
    pytest_configure(early_config)


def pytest_configure(config: pytest.Config) -> None:
    """Enable test mode until pytest exits. Unlike the hook above, this also runs if a conftest loads the plugin."""
    was_enabled = test_mode.enabled
    config.add_cleanup(lambda: setattr(test_mode, "enabled", was_enabled))
    test_mode.enable_test_mode()

    if not config.pluginmanager.has_plugin(_LOSS_PLUGIN):
        config.pluginmanager.register(LostEventsPlugin(), _LOSS_PLUGIN)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Support ``after_commit`` and ``Effects`` if a fixture wraps the test in a transaction that never commits."""
    with ExitStack() as stack:
        if "pillarbox.core.outbox.after_commit" in sys.modules or "pillarbox.effects" in sys.modules:
            from pillarbox.testing.recorder import adapt_to_outer_transactions

            fixture_values = getattr(item, "funcargs", {}).values()
            stack.enter_context(adapt_to_outer_transactions(fixture_values))
        yield


@pytest.fixture
def pillarbox_outbox() -> Iterator[OutboxRecorder]:
    """Record the events that the code under test commits, and deliver them to consumers without a broker:

        def test_order(pillarbox_outbox):
            create_order()
            assert pillarbox_outbox.committed(OrderCreated).one().payload.total == Decimal("19.90")
            pillarbox_outbox.deliver_to(consumer)

    The code under test uses its own engine, which needs the tables (``pillarbox.install(engine)``). SQLite is enough.

    The test fails if its code loses an event, for example by adding it after the last commit (PB-032, PB-026).
    """
    from pillarbox.testing.recorder import OutboxRecorder

    if "pillarbox.frameworks.django.models" in sys.modules:
        recorder = import_module("pillarbox.frameworks.django.testing").DjangoRecorder()
    else:
        recorder = OutboxRecorder()

    with recorder.listening():
        yield recorder


@pytest.fixture
def assert_exactly_once_effect() -> Callable[..., None]:
    """Return a function that asserts that each event took effect exactly once:

        def test_every_order_is_paid_once(assert_exactly_once_effect):
            …
            assert_exactly_once_effect(engine, payment.c.event_id, event_ids, within=10)

    See `pillarbox.testing.assert_exactly_once_effect`.
    """
    from pillarbox.testing.exactly_once import assert_exactly_once_effect

    return assert_exactly_once_effect
