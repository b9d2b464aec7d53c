"""Create a relay from the configuration."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import fields
from functools import partial
from typing import TYPE_CHECKING, Any

from sqlalchemy import Engine, event

from pillarbox import __version__
from pillarbox.brokers.database.connection import bind
from pillarbox.db.credentials import Database
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.errors import require_sqlite_file
from pillarbox.db.naming import naming_of
from pillarbox.events.limits import DEFAULT_RETENTION
from pillarbox.memory_limit import cap_to_memory_limit
from pillarbox.wiring.brokers import publisher_for, resolve_broker
from pillarbox.wiring.databases import open_checked_engine, open_engine, resolve_database
from pillarbox.wiring.pruning import load_archive_function, prune_settings

if TYPE_CHECKING:
    from pillarbox.brokers.publishing import Publisher
    from pillarbox.config import Config, RelayConfig
    from pillarbox.config.models import WebhookConfig
    from pillarbox.relay import Relay, RelaySettings
    from pillarbox.retention.pruner import PruneSettings


@contextmanager
def build_relay(config: Config, relay_id: str | None = None, *, wait_for_database: bool = True) -> Iterator[Relay]:
    """Create a relay from the configuration.

    Args:
        config: The configuration.
        relay_id: The ID stored in the relay's leases and receipts. Defaults to a new ID.
        wait_for_database: If False, check the database and its tables now and raise any error. By default, nothing
            is checked now, and the running relay waits until both are available. An invalid URL always raises an error.
    """
    settings = relay_settings(config.relay)
    publisher = publisher_for(resolve_broker(config), settings)
    retention = config.retention
    pruning = prune_settings(config, load_archive_function(retention.archive)) if retention.by_relay else None
    open_relay_engine = open_engine if wait_for_database else open_checked_engine
    with open_relay_engine(config, timeouts=Timeouts().for_lease(settings.lease)) as engine:
        yield _create_relay(
            resolve_database(config),
            engine,
            publisher,
            settings,
            pruning,
            config.webhooks,
            config.schema_registry,
            relay_id,
        )


def relay_for(
    database: Database,
    broker: str | Publisher,
    settings: RelaySettings | None = None,
    *,
    options: Mapping[str, Any] | None = None,
    webhooks: Mapping[str, Mapping[str, Any]] | None = None,
    retention: float | None = DEFAULT_RETENTION,
    table_prefix: str = "",
    schema_registry: str | None = None,
) -> Relay:
    """Create a relay that runs inside your application.

    The relay has its own threads and its own connection pool, so requests never wait for it. Nothing connects until it
    runs, and an unavailable database or broker does not keep your application from starting.

    Args:
        database: An ``Engine``, an ``AsyncEngine`` or a database URL. The relay asks an engine for its credentials on
            every new connection, so short-lived tokens keep working.
        broker: A broker URL, ``"database"``, or your own subclass of `pillarbox.brokers.Publisher`.
        settings: Defaults to ``RelaySettings()``.
        options: Additional arguments for the publisher, if ``broker`` is a URL. For example, Kafka takes client
            settings as ``{"config": {"oauth_cb": ...}}``. Defaults to none.
        webhooks: The HTTP endpoints by name, each with a ``url`` and a ``secret``, and optionally
            ``authorization``, ``timeout`` and ``concurrency``. Events for the destination ``webhook:NAME`` are posted
            there. Defaults to none.
        retention: Delete each event this many seconds after it was published. With None, this relay deletes
            nothing. Defaults to 7 days.
        table_prefix: The same prefix as that of the ``Outbox``. Defaults to no prefix.
        schema_registry: The URL of the schema registry, for codecs with ``registry=True``. Defaults to none.

    Returns:
        A relay that is not running yet. Start it with `Relay.started` or `Relay.run`.

    Raises:
        InvalidUrlError: The database URL or the broker URL is invalid.
        MissingDependencyError: The database driver or the broker's client is not installed.
        InvalidTablePrefixError: ``table_prefix`` is invalid.
        ConfigError: ``broker`` is not a publisher or does not accept ``options``, or another argument is invalid.

    Example:
        relay = relay_for(engine, "kafka://localhost:9092", RelaySettings(lease=30, broker_timeout=10))
        with relay.started():
            serve_requests()
    """
    from pillarbox.relay import RelaySettings
    from pillarbox.retention.policy import RetentionPeriods
    from pillarbox.retention.pruner import PruneSettings

    pruning = None if retention is None else PruneSettings(RetentionPeriods(sent=retention))
    settings = settings or RelaySettings()
    publisher = publisher_for(bind(broker, lambda: database, table_prefix), settings, options)
    engine = relay_engine(database, timeouts=Timeouts().for_lease(settings.lease), table_prefix=table_prefix)
    return _create_relay(database, engine, publisher, settings, pruning, _parse_webhooks(webhooks), schema_registry)


def _parse_webhooks(webhooks: Mapping[str, Mapping[str, Any]] | None) -> dict[str, WebhookConfig]:
    if not webhooks:
        return {}
    from pillarbox.config.loading import parse_webhooks

    return parse_webhooks(webhooks)


def _create_relay(
    database: Database,
    engine: Engine,
    publisher: Publisher,
    settings: RelaySettings,
    pruning: PruneSettings | None,
    webhooks: Mapping[str, WebhookConfig],
    schema_registry: str | None,
    relay_id: str | None = None,
) -> Relay:
    from pillarbox.brokers.database import maintenance
    from pillarbox.brokers.database.publisher import DatabasePublisher
    from pillarbox.brokers.greenlets import adapt_to_greenlets
    from pillarbox.brokers.webhooks.routing import route_webhooks
    from pillarbox.cdc.store import ModeSwitchingStore
    from pillarbox.relay import Relay
    from pillarbox.relay.polling.watcher import CommitWatcher
    from pillarbox.retention.background import BackgroundPruner
    from pillarbox.schemas.registry import SchemaRegistry

    if engine.dialect.name == "sqlite":
        event.listen(engine, "do_connect", lambda *_: require_sqlite_file(str(engine.url)))
    store = ModeSwitchingStore(
        engine,
        source=settings.source,
        relay_id=relay_id or new_relay_id(),
        lease=settings.lease,
        host=socket.gethostname(),
        version=__version__,
    )
    prefix, prune_broker = naming_of(engine).prefix, None
    if isinstance(event_publisher := publisher.event_publisher, DatabasePublisher):
        event_publisher.detect_restores(bind("database", lambda: database, prefix), store.relay_id)
        prune_broker = partial(maintenance.prune, event_publisher.url)
    publisher = adapt_to_greenlets(publisher, engine.driver)
    create_engine = partial(relay_engine, database, pool_size=1, timeouts=Timeouts(lock=1), table_prefix=prefix)
    pruner = None if pruning is None else BackgroundPruner(create_engine, pruning, store.relay_id, prune_broker)
    return Relay(
        store,
        route_webhooks(publisher, webhooks, settings.broker_timeout),
        settings,
        journal=store.journal,
        transaction_log=store,
        broker_registry=store.broker_registry,
        create_watcher=partial(CommitWatcher, engine, database=database),
        crash_detector=store.crash_detector,
        schema_registry=SchemaRegistry(schema_registry) if schema_registry else None,
        run_pruner=pruner.running if pruner else None,
    )


def relay_settings(relay: RelayConfig) -> RelaySettings:
    """Convert the ``relay`` section of the configuration, which has a key for every field of ``RelaySettings``."""
    from pillarbox.config.retry import RetryPolicy
    from pillarbox.relay import RelaySettings

    values = {field.name: getattr(relay, field.name) for field in fields(RelaySettings)}
    values["retry"] = RetryPolicy(**relay.retry.model_dump())
    values["max_bytes"] = cap_to_memory_limit(relay.max_bytes)
    return RelaySettings(**values)


def new_relay_id() -> str:
    """Return ``host-pid-random``, which is unique even if a new container has the same host name and process ID."""
    suffix = f"-{os.getpid()}-{secrets.token_hex(3)}"
    host = socket.gethostname().encode("ascii", "replace").decode().replace(" ", "_")
    return host[: 64 - len(suffix)] + suffix
