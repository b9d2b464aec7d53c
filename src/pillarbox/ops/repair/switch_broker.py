"""Move an outbox to other brokers, for `pillarbox switch-broker`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

from sqlalchemy import Connection

from pillarbox.brokers.publishing import BrokerIdentity, Publisher
from pillarbox.brokers.tasks.discovery import load_applications
from pillarbox.brokers.tasks.publisher import TaskPublisher
from pillarbox.core.relay.sql import broker_registry
from pillarbox.errors import ConfigError
from pillarbox.support.config import Config
from pillarbox.wiring.brokers import create_publisher, require_broker_or_tasks
from pillarbox.wiring.databases import open_tables


class Switch(NamedTuple):
    """The broker that is now recorded, and the one that was recorded before, if any."""

    broker: BrokerIdentity
    previous: BrokerIdentity | None

    def as_dict(self) -> dict[str, Any]:
        return {"broker": _to_dict(self.broker), "previous": _to_dict(self.previous) if self.previous else None}


def _to_dict(broker: BrokerIdentity) -> dict[str, Any]:
    return {name: value for name, value in broker._asdict().items() if name != "instance_id"}  # It is not recorded.


def switch_brokers(config: Config, *, by: str, reason: str) -> tuple[Switch | None, dict[str, Switch]]:
    """Record the configured brokers, in one transaction. Return the switch for events, and one for each application.

    An application is left out if its broker is the recorded one, or if it has no record because it has sent no task.

    Raises:
        ConfigError: The settings name no broker, or a relay could not use one of the applications (PB-001).
        BrokerUnavailableError: One of the new brokers cannot be reached (PB-005). Nothing has changed.
    """
    require_broker_or_tasks(config)
    applications = load_applications(config.tasks)

    with open_tables(config) as transactions:
        event_broker = _connect_and_identify(create_publisher(config)) if config.broker else None

        records = transactions.read(partial(broker_registry.read_task_brokers, names=applications))
        task_brokers = {}
        for name, application in applications.items():
            if name not in records:
                continue
            if application.problem:
                raise ConfigError(f"Nothing was switched: {application.problem}")
            if not broker_registry.is_same_task_broker(records[name], application.identity):
                task_brokers[name] = _connect_and_identify(TaskPublisher(application, config.relay.broker_timeout))

        record = partial(_record, event_broker=event_broker, task_brokers=task_brokers, by=by, reason=reason)
        return transactions.write(record)


def _connect_and_identify(publisher: Publisher) -> BrokerIdentity:
    with closing(publisher):
        publisher.open()
        return publisher.identity()


def _record(
    connection: Connection,
    event_broker: BrokerIdentity | None,
    task_brokers: Mapping[str, BrokerIdentity],
    by: str,
    reason: str,
) -> tuple[Switch | None, dict[str, Switch]]:
    events = None
    if event_broker is not None:
        old = broker_registry.switch_broker(connection, event_broker, by=by, reason=reason)
        events = Switch(broker_registry.to_recorded(event_broker), old)

    if not task_brokers:
        return events, {}

    previous = broker_registry.switch_task_brokers(connection, task_brokers, by=by, reason=reason)
    return events, {name: Switch(broker, previous.get(name)) for name, broker in task_brokers.items()}
