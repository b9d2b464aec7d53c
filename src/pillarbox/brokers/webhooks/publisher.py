"""The publisher for webhook endpoints. All requests run on one event loop, with a separate queue for each endpoint."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from dataclasses import replace

from pillarbox.brokers.loop_thread import LoopThread, ThreadedPublisher
from pillarbox.brokers.ordering import MessageBatch
from pillarbox.brokers.publishing import BrokerIdentity, Outcome, PublisherCapabilities
from pillarbox.brokers.webhooks import NOT_CONFIGURED
from pillarbox.brokers.webhooks.http import Connection, Endpoint, parse_endpoint
from pillarbox.brokers.webhooks.queue import EndpointQueue, IdleTimeSelector
from pillarbox.config.models import WebhookConfig
from pillarbox.events.message import Message
from pillarbox.events.webhook_signing import DESTINATION_PREFIX
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.brokers")


def _limit_concurrency(endpoints: dict[str, Endpoint]) -> dict[str, Endpoint]:
    """Let the endpoints together use at most half of the files that the process may open, but one each at least."""
    if sys.platform == "win32":
        return endpoints
    import resource

    max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = sum(endpoint.concurrency for endpoint in endpoints.values())
    if max_files == resource.RLIM_INFINITY or 2 * wanted <= max_files:
        return endpoints
    _log.warning(
        "the webhook endpoints' concurrency is reduced, because it adds up to %d and the process may open only %d"
        " files; raise `ulimit -n` to %d",
        wanted,
        max_files,
        2 * wanted,
    )
    return {
        name: replace(endpoint, concurrency=max(1, endpoint.concurrency * max_files // (2 * wanted)))
        for name, endpoint in endpoints.items()
    }


class _Session:
    """The event loop and the queues. It connects to an endpoint only when it has a request to send."""

    def __init__(self, endpoints: Mapping[str, Endpoint]) -> None:
        selector = IdleTimeSelector()
        self.loop = LoopThread("pillarbox-webhooks", selector)
        self._queues = {
            DESTINATION_PREFIX + name: EndpointQueue(endpoint, selector) for name, endpoint in endpoints.items()
        }
        # asyncio resolves host names in a small thread pool, which one unresponsive DNS server would fill.
        resolver = ThreadPoolExecutor(4 * sum(endpoint.concurrency for endpoint in endpoints.values()), "pillarbox-dns")
        self.loop.call_soon(lambda: asyncio.get_running_loop().set_default_executor(resolver))

    @property
    def alive(self) -> bool:
        return self.loop.alive

    def connect(self, timeout: float) -> None:
        """Do nothing, because an endpoint that is down must not keep the others from being used."""

    def stop(self) -> None:
        self.loop.stop(self._close_queues())

    async def publish(self, batch: MessageBatch, timeout: float, *, always_wait: bool) -> list[Outcome]:
        indexes_by_destination: dict[str, list[int]] = {}
        for index, message in enumerate(batch.messages):
            indexes_by_destination.setdefault(message.destination, []).append(index)
        outcomes: list[Outcome] = [NOT_CONFIGURED] * len(batch.messages)

        async def publish_to(queue: EndpointQueue, indexes: list[int]) -> None:
            messages = [(batch.messages[index], batch.ordering_key(index)) for index in indexes]
            results = await queue.publish(messages, timeout, always_wait=always_wait)
            for index, outcome in zip(indexes, results, strict=True):
                outcomes[index] = outcome

        configured = indexes_by_destination.keys() & self._queues.keys()
        await asyncio.gather(*(publish_to(self._queues[name], indexes_by_destination[name]) for name in configured))
        return outcomes

    async def check_connections(self, endpoints: Mapping[str, Endpoint], timeout: float) -> dict[str, str]:
        checks = [Connection(replace(endpoint, timeout=timeout)).check() for endpoint in endpoints.values()]
        return dict(zip(endpoints, await asyncio.gather(*checks), strict=True))

    async def _close_queues(self) -> None:
        await asyncio.gather(*(queue.close() for queue in self._queues.values()))


class WebhookPublisher(ThreadedPublisher[_Session]):
    """Posts each message to the endpoint that its destination names.

    ``timeout`` limits how long a call waits, in seconds. Requests have their endpoint's own timeout.

    Raises:
        ConfigError: A URL, a secret or a proxy is invalid (PB-001).
    """

    capabilities = PublisherCapabilities(scheme="webhook", positions=False, headers=False, one_in_flight_per_key=True)

    def __init__(self, endpoints: Mapping[str, WebhookConfig], *, timeout: float) -> None:
        super().__init__("webhooks", BrokerIdentity("webhook"), timeout)
        self.endpoints = _limit_concurrency({name: parse_endpoint(name, config) for name, config in endpoints.items()})

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        """Publish the messages, and wait for slow endpoints too. A relay calls `begin` instead."""
        return self.begin(messages, unordered, always_wait=True)(self._timeout)

    def begin(
        self, messages: Sequence[Message], unordered: Collection[int] = (), *, always_wait: bool = False
    ) -> Callable[[float], list[Outcome]]:
        """Start publishing. Return a function that returns the outcomes, without waiting for slow endpoints."""
        session, batch = self._ensure_session(), MessageBatch(messages, unordered)
        future = session.loop.start(session.publish(batch, self._timeout, always_wait=always_wait))

        def wait_for_outcomes(seconds: float) -> list[Outcome]:
            try:
                return future.result(self._timeout + 5)
            except (TimeoutError, CancelledError):  # The event loop is blocked, or the publisher was closed.
                return batch.results()

        return wait_for_outcomes

    def check_connections(self) -> dict[str, str]:
        """Connect to each endpoint without sending a request. Return its error message, or an empty string."""
        session = self._ensure_session()
        return session.loop.run(session.check_connections(self.endpoints, self._timeout), 2 * self._timeout + 5)

    def _start_session(self, timeout: float) -> _Session:
        return _Session(self.endpoints)
