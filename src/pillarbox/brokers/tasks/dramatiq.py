"""Sends stored messages through a Dramatiq broker, which also runs its enqueue middleware."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import dramatiq
from dramatiq.middleware import MiddlewareError

from pillarbox.brokers.publishing import BrokerIdentity, Confirmed, Outcome, Rejected
from pillarbox.brokers.tasks.publisher import Send, TaskApplication
from pillarbox.events.destination import application_name, split_task_destination
from pillarbox.events.message import Message


class DramatiqApplication(TaskApplication):
    """A broker that was passed to `pillarbox.frameworks.dramatiq.configure`.

    Redis and RabbitMQ are recognized by their attributes, because importing their classes needs their clients.
    """

    def __init__(self, broker: Any) -> None:
        self._broker = broker
        self._is_redis = hasattr(getattr(broker, "client", None), "connection_pool")
        self._is_rabbitmq = hasattr(broker, "confirm_delivery")
        self._must_declare_each_time = self._is_rabbitmq and not _notices_missing_queue()

        self.name = application_name("dramatiq", broker.pillarbox_name)
        self.identity = self._identify_broker()
        if self._is_rabbitmq and not broker.confirm_delivery:
            self.problem = (
                f"{self.name} does not wait for RabbitMQ's confirmations, so a lost message would count as sent."
                " Create it with RabbitmqBroker(..., confirm_delivery=True)."
            )

    @contextmanager
    def connect(self, timeout: float) -> Iterator[Send]:
        if self._is_redis:
            self._broker.client.ping()
        if not self._is_rabbitmq:
            yield self._send
            return

        _ = self._broker.channel  # The broker opens one connection for each thread, when the thread first uses it.
        try:
            yield self._send
        finally:
            del self._broker.connection

    def _send(self, message: Message) -> Outcome:
        try:
            decoded = dramatiq.Message.decode(message.payload)
        except dramatiq.DecodeError:
            return Rejected("the row is not a Dramatiq message; only send() can store one", scope="event", certain=True)

        _application, queue = split_task_destination(message.destination)  # An operator may have redirected it.
        if self._must_declare_each_time:
            self._broker.queues_pending.add(queue)  # `enqueue` declares a pending queue before it publishes.

        try:
            self._broker.enqueue(decoded.copy(queue_name=queue))
        except MiddlewareError as error:
            return Rejected(f"a middleware refused it: {type(error).__name__}: {error}")
        except self._server_errors() as error:
            return Rejected(f"{type(error).__name__}: {error}", scope="route")

        return Confirmed()

    def _server_errors(self) -> tuple[type[Exception], ...]:
        """Return the errors with which a reachable server refuses a message, for example if it is out of memory."""
        if not self._is_redis:
            return ()

        from redis import ResponseError

        return (ResponseError,)

    def _identify_broker(self) -> BrokerIdentity:
        if self._is_rabbitmq:
            parameters = self._broker.parameters
            servers = parameters if isinstance(parameters, list) else [parameters]
            addresses = tuple(f"{server.host}:{server.port}".lower() for server in servers)
            return BrokerIdentity("amqp", addresses, f"virtual host {servers[0].virtual_host}")

        if not self._is_redis:
            return BrokerIdentity(type(self._broker).__name__)

        pool = self._broker.client.connection_pool
        options = pool.connection_kwargs
        address = f"{options.get('host', 'localhost')}:{options.get('port', 6379)}".lower()
        address = getattr(pool, "service_name", None) or options.get("path") or address  # Sentinel, or a Unix socket
        namespace = f"database {options.get('db', 0)}, namespace {self._broker.namespace}"
        return BrokerIdentity("redis", (address,), namespace)


def _notices_missing_queue() -> bool:
    """Return whether Dramatiq publishes with ``mandatory``.

    Older versions declare a queue only once. If someone deletes it, RabbitMQ confirms and drops all later messages.
    """
    major, minor, *_ = dramatiq.__version__.split(".")
    return (int(major), int(minor)) >= (2, 2)
