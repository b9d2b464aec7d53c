"""Decide which destinations a consumer reads, so that it delays the pruning of no others."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from pillarbox.brokers.registry import find_adapter
from pillarbox.brokers.subscriptions import Subscription
from pillarbox.events.destination import is_task


class Route(msgspec.Struct, frozen=True, omit_defaults=True):
    """The destinations whose events may reach a consumer. Unless the broker has said otherwise, the names decide.

    Attributes:
        brokers: The URL schemes of the consumer's and the outbox's broker. An SNS topic also reaches an SQS consumer.
        sources: The topics or queues that the consumer reads.
        routed: The destinations that reach one of them, according to the broker.
        unrouted: The destinations that reach none, although the names allow it, as with a queue on RabbitMQ.
        is_unknown: The broker could not be asked. It may forward any destination, as RabbitMQ's bound exchanges do.
    """

    brokers: Sequence[str]
    sources: Sequence[str]
    routed: Sequence[str] = ()
    unrouted: Sequence[str] = ()
    is_unknown: bool = False

    def includes(self, destination: str) -> bool:
        if destination in self.routed or destination in self.sources:
            return True
        if destination in self.unrouted or is_task(destination):
            return False

        subjects = [subject for source in self.sources for subject in source.split(",")]  # NATS lists its filters.
        return self.is_unknown or any(
            adapter is None or any(adapter.may_route(destination, subject) for subject in subjects)
            for adapter in map(find_adapter, self.brokers)
        )


def find_route(
    brokers: Sequence[str],
    sources: set[str],
    subscriptions: Sequence[Subscription],
    asked: Collection[str] | None,
    previous: Route | None,
) -> Route:
    """Return the route to ``sources``.

    ``asked`` has the destinations for which ``subscriptions`` is complete. It is None if the broker did not answer.
    """
    own = [subscription for subscription in subscriptions if subscription.source in sources]
    routed = {name for subscription in own for name in subscription.destinations}

    has_all_sources = {subscription.source for subscription in own} == sources
    if not (asked and routed and has_all_sources):
        routed.update(previous.routed if previous else ())
        return Route(brokers, sorted(sources), sorted(routed), is_unknown=asked is None)

    route = Route(brokers, sorted(sources), sorted(routed))
    return msgspec.structs.replace(
        route, unrouted=[name for name in asked if name not in routed and route.includes(name)]
    )
