"""`pillarbox switch-broker`: change which broker an outbox publishes to."""

from __future__ import annotations

from contextlib import closing

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.options import By, Reason


@command(*ONE_OUTBOX, "broker")
def switch_broker(given: Given, reason: Reason, by: By = "") -> Result:
    """Make the outbox publish to another broker. Relays that use the previous broker stop publishing.

    The new broker must be reachable. Events that were already published are not copied to it.
    """
    from pillarbox.relay.broker_guard import identify_broker
    from pillarbox.relay.polling import broker_registry
    from pillarbox.relay_factory import broker_of, open_tables, publisher_for, relay_settings

    config = given.settings()
    with open_tables(config) as tables:
        with closing(publisher_for(broker_of(config), relay_settings(config.relay))) as publisher:
            publisher.open()
            broker = identify_broker(publisher)
        previous = tables.write(
            lambda connection: broker_registry.switch_broker(connection, broker, by=by, reason=reason)
        )
    return Result(
        {"broker": broker._asdict(), "previous": previous._asdict() if previous else None},
        lambda: [f"The outbox now publishes to {broker}.", *([f"It published to {previous}."] if previous else [])],
    )
