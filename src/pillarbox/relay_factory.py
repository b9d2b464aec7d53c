"""Create a relay, database engines, a publisher or a status monitor from the configuration."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import fields
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from sqlalchemy import URL, Engine, event
from sqlalchemy.exc import SQLAlchemyError

from pillarbox import __version__
from pillarbox.brokers.database.connection import bind, has_separate_database, is_database_broker, locate
from pillarbox.db.credentials import Database, url_of
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.errors import parse_url, require_sqlite_file, translate_error
from pillarbox.db.inspection import check_schema
from pillarbox.db.naming import naming_of
from pillarbox.db.private_sqlalchemy import SharedCompiledCache
from pillarbox.db.transactions import Transactions
from pillarbox.errors import ConfigError, DatabaseUnavailableError, ObjectImportError
from pillarbox.events.limits import DEFAULT_RETENTION
from pillarbox.masking import mask_whole_url
from pillarbox.memory_limit import cap_to_memory_limit
from pillarbox.signatures import signature_of

# These imports are deferred because they are slow. An application that calls relay_for() does not need the
# configuration modules, and most CLI commands do not need the relay modules.
if TYPE_CHECKING:
    from pillarbox.brokers.publishing import Publisher
    from pillarbox.config import Config, RelayConfig
    from pillarbox.config.models import WebhookConfig
    from pillarbox.ops.facts import Backlog
    from pillarbox.ops.status import Monitor
    from pillarbox.relay import Relay, RelaySettings
    from pillarbox.retention.pruner import ArchiveFunction, PruneSettings

_MONITOR_STATEMENTS: Final = SharedCompiledCache()
"""The monitors of all outboxes run the same statements, and compiling them takes longer than running them."""


@contextmanager
def open_engine(config: Config, *, pool_size: int = 4, timeouts: Timeouts | None = None) -> Iterator[Engine]:
    """Create the engine for the configured database, and translate driver errors in the block into PillarboxErrors."""
    database = resolve_database(config)
    url = url_of(database)
    engine = relay_engine(database, pool_size=pool_size, timeouts=timeouts, table_prefix=config.table_prefix)
    try:
        yield engine
    except (SQLAlchemyError, RuntimeError) as error:
        # PyMySQL raises RuntimeError if caching_sha2_password needs the missing package "cryptography".
        if not isinstance(error, SQLAlchemyError) and "cryptography" not in str(error):
            raise
        raise translate_error(error, url) from error
    finally:
        engine.dispose()


@contextmanager
def open_checked_engine(
    config: Config, part: str = "outbox", *, pool_size: int = 4, timeouts: Timeouts | None = None
) -> Iterator[Engine]:
    """Like `open_engine`, but raise TablesMissingError or SchemaMismatchError unless the tables are current."""
    require_sqlite_file(url_of(resolve_database(config)))
    with open_engine(config, pool_size=pool_size, timeouts=timeouts) as engine:
        Transactions(engine).read(partial(check_schema, part=part))
        yield engine


def check_database_responds(config: Config) -> None:
    """Raise DatabaseUnavailableError (PB-004) unless the database server accepts a connection within five seconds.

    A command's own timeouts can be much longer: a statement of `pillarbox init` may take an hour.
    """
    with open_engine(config, pool_size=1, timeouts=Timeouts(connect=5, statement=4)) as engine:
        if engine.dialect.name != "sqlite":  # Connecting would create a missing file.
            Transactions(engine, tries=1).read(lambda connection: None)


@contextmanager
def open_tables(config: Config, part: str = "outbox") -> Iterator[Transactions]:
    """Provide short transactions on the configured "outbox" or "inbox", for inspection and repair commands."""
    with open_checked_engine(config, part) as engine:
        yield Transactions(engine)


@contextmanager
def open_monitor(config: Config, inboxes: Sequence[Database] = ()) -> Iterator[Monitor]:
    """Create a monitor for the configured outbox and for the consumer databases in ``inboxes``, without connecting."""
    from pillarbox.ops.status import MONITOR_TIMEOUTS, Monitor

    require_sqlite_file(url_of(resolve_database(config)))
    with open_engine(config, pool_size=2, timeouts=MONITOR_TIMEOUTS) as engine, ExitStack() as stack:
        engine.update_execution_options(compiled_cache=_MONITOR_STATEMENTS)
        inbox_engines = [relay_engine(inbox, pool_size=1, timeouts=MONITOR_TIMEOUTS) for inbox in inboxes]
        for inbox_engine in inbox_engines:
            stack.callback(inbox_engine.dispose)
            require_sqlite_file(inbox_engine.url)
        yield Monitor(engine, inbox_engines, lambda: config.broker and resolve_consumer_broker(config))


def collect_backlog(config: Config, inboxes: Sequence[Database] = ()) -> Backlog:
    """Read the backlog for the metrics, on a new connection.

    If the database is unavailable, do not raise. Return an empty backlog with a finding (a diagnosed problem).
    """
    from pillarbox.ops.diagnose.database import diagnose_database_error
    from pillarbox.ops.facts import Backlog

    try:
        with open_monitor(config, inboxes) as monitor:
            return monitor.backlog()
    except DatabaseUnavailableError as error:
        return Backlog({}, {}, None, 0, 0, findings=[diagnose_database_error(str(error))])


def open_pruning_engine(config: Config) -> AbstractContextManager[Engine]:
    """Like `open_checked_engine`, but with a lock timeout of one second, so pruning rarely blocks other work."""
    return open_checked_engine(config, pool_size=2, timeouts=Timeouts(lock=1))


def install_broker(broker: object) -> list[str]:
    """If the database broker has a separate database, create or migrate the tables there. Return what was done."""
    from pillarbox.db.migrations.install import install

    if not has_separate_database(broker):
        return []
    database, table_prefix = locate(broker)
    return [f"In the broker's database: {done}" for done in install(database, ["outbox"], table_prefix=table_prefix)]


def load_archive_function(path: str | None) -> ArchiveFunction | None:
    """Import the function that `retention.archive` names. Return None if the setting is not a `module:function` path.

    Raises:
        ObjectImportError: The object cannot be imported or is not callable (PB-051).
    """
    from pillarbox.config.import_path import import_object

    if path is None or ":" not in path:
        return None
    function = import_object(path)
    if not callable(function):
        raise ObjectImportError(f"{path} is a {type(function).__name__}, not a function.")
    return cast("ArchiveFunction", function)


def prune_settings(config: Config, archive_function: ArchiveFunction | None = None) -> PruneSettings:
    """Build the pruner's settings. If ``retention.archive`` names a function, pass it as ``archive_function``."""
    from pillarbox.retention.policy import RetentionPeriods
    from pillarbox.retention.pruner import ARCHIVE_TO_TABLE, PruneSettings

    retention = config.retention
    archive = ARCHIVE_TO_TABLE if retention.archive == ARCHIVE_TO_TABLE else archive_function
    keep = RetentionPeriods(sent=retention.keep, dead=retention.keep_dead)
    return PruneSettings(
        keep,
        rate=retention.rate,
        batch=retention.batch,
        interval=retention.interval,
        archive=archive,
        minimal_row_image=retention.minimal_row_image,
    )


@contextmanager
def build_relay(config: Config, relay_id: str | None = None, *, wait_for_database: bool = True) -> Iterator[Relay]:
    """Create a relay from the configuration.

    Args:
        config: The configuration.
        relay_id: The ID stored in the relay's leases and receipts (records of published events). Defaults to a new ID.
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
        broker: A broker URL, ``"database"``, or your own implementation of `pillarbox.brokers.Publisher`.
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


def publisher_for(
    broker: str | Publisher, settings: RelaySettings, options: Mapping[str, Any] | None = None
) -> Publisher:
    """Create an unopened publisher from a URL, or validate a custom one. Raise ConfigError (PB-001) if that fails."""
    if not isinstance(broker, str):
        if problem := _find_publisher_problem(broker) or (
            options and "is an object, but options can only be used with a broker URL"
        ):
            fix = "Pass a broker URL, or a fully configured object that implements pillarbox.brokers.Publisher."
            raise ConfigError(f"The publisher {type(broker).__name__} {problem}.", fix=fix)
        return broker
    from pillarbox.brokers.registry import make_publisher

    try:
        return make_publisher(broker, timeout=settings.broker_timeout, **options or {})
    except TypeError as error:
        if not options:
            raise
        raise ConfigError(
            f"The options {', '.join(options)} are not valid for {mask_whole_url(broker)}: {error}.",
            fix="Remove them. Settings for the Kafka client belong in options={'config': {...}}.",
        ) from error


def _find_publisher_problem(publisher: object) -> str:
    """Describe why an object is not a publisher, or return an empty string if it is one."""
    missing = [name for name in ("capabilities", "open", "publish", "close") if not hasattr(publisher, name)]
    if missing:
        return f"has no {', '.join(missing)}"
    try:
        signature_of(cast("Publisher", publisher).publish).bind([], ())
    except TypeError:
        return "has a publish method that does not take (messages, unordered=())"
    return ""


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
    from pillarbox.brokers.webhooks.routing import WebhookRouter, make_webhook_publisher
    from pillarbox.cdc.store import ModeSwitchingStore
    from pillarbox.relay.loop import RelayLoop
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
    event_publisher = getattr(publisher, "event_publisher", publisher)  # A Celery publisher can have a second broker.
    if isinstance(event_publisher, DatabasePublisher):
        event_publisher.detect_restores(bind("database", lambda: database, prefix), store.relay_id)
        prune_broker = partial(maintenance.prune, event_publisher.url)
    publisher = adapt_to_greenlets(publisher, engine.driver)
    relay = RelayLoop(
        store,
        WebhookRouter(publisher, make_webhook_publisher(webhooks, settings.broker_timeout)),
        settings,
        journal=store.journal,
        transaction_log=store,
        broker_registry=store.broker_registry,
        create_watcher=partial(CommitWatcher, engine, database=database),
        crash_detector=store.crash_detector,
        schema_registry=SchemaRegistry(schema_registry) if schema_registry else None,
    )
    if pruning is not None:
        create_engine = partial(relay_engine, database, pool_size=1, timeouts=Timeouts(lock=1), table_prefix=prefix)
        relay.prune_with(BackgroundPruner(create_engine, pruning, store.relay_id, prune_broker).running)
    return relay


def relay_settings(relay: RelayConfig) -> RelaySettings:
    """Convert the ``relay`` section of the configuration, which has a key for every field of ``RelaySettings``."""
    from pillarbox.relay import RelaySettings
    from pillarbox.retry import RetryPolicy

    values = {field.name: getattr(relay, field.name) for field in fields(RelaySettings)}
    values["retry"] = RetryPolicy(**relay.retry.model_dump())
    values["max_bytes"] = cap_to_memory_limit(relay.max_bytes)
    return RelaySettings(**values)


def new_relay_id() -> str:
    """Return ``host-pid-random``, which is unique even if a new container has the same host name and process ID."""
    suffix = f"-{os.getpid()}-{secrets.token_hex(3)}"
    host = socket.gethostname().encode("ascii", "replace").decode().replace(" ", "_")
    return host[: 64 - len(suffix)] + suffix


def database_url(config: Config) -> str:
    """Return the ``database`` setting, or raise ConfigError (PB-001) if it is missing."""
    return _require_setting(config.database, "database", "mysql+pymysql://user:password@host/name")


def broker_url(config: Config) -> str:
    """Return the ``broker`` setting, or raise ConfigError (PB-001) if it is missing."""
    return _require_setting(config.broker, "broker", "kafka://host:9092")


def config_for(database: Database, broker: str | None = None, table_prefix: str = "") -> Config:
    """Create a configuration without a file. An engine is not converted to a URL, so it keeps its authentication."""
    from pillarbox.config import Config

    if not isinstance(database, str) and not _is_database(database):
        raise ConfigError(f"The database is a {type(database).__name__}.", fix="Pass an engine or a URL.")
    return Config(table_prefix=table_prefix).model_copy(update={"database": database, "broker": broker})


def resolve_database(config: Config) -> Database:
    """Return the configured database URL, or import the object that the setting names as ``module:attribute``."""
    from pillarbox.config.import_path import is_import_path

    text = database_url(config)
    if _is_database(text) or not is_import_path(text):
        return text
    return cast("Database", _import_setting(text, "an engine or URL", _is_database))


def resolve_broker(config: Config) -> Any:
    """Return the configured broker URL, or import the URL or publisher that the setting names."""
    return bind(_resolve_broker_setting(broker_url(config)), partial(resolve_database, config), config.table_prefix)


def resolve_consumer_broker(config: Config) -> Any:
    """Like `import_consumer_broker`, but for the configured broker. The URL ``database`` gets its database."""
    return bind(import_consumer_broker(broker_url(config)), partial(resolve_database, config), config.table_prefix)


def resolve_database_broker(config: Config) -> str | None:
    """Return the URL of the database broker, also if the setting is an import path. Return None for other brokers."""
    from pillarbox.brokers.database.publisher import DatabasePublisher

    broker = resolve_consumer_broker(config) if config.broker else None
    url = broker.url if isinstance(broker, DatabasePublisher) else broker
    return url if is_database_broker(url) else None


def list_database_brokers(config: Config) -> list[str]:
    """Return the URLs of the database brokers that may hold the outbox's messages.

    The tables in the outbox's database are always included, because they can be left from before a move.

    Raises:
        ConfigError: No broker is configured, but the outbox publishes to a separate database (PB-001).
    """
    from pillarbox.relay.polling.broker_registry import read_broker

    if not config.broker:
        with open_tables(config) as transactions:
            recorded = transactions.read(read_broker)
        if "database at " in str(recorded):  # This also matches a Celery publisher whose events go to such a database.
            raise ConfigError(f"This outbox publishes to {recorded}, but no broker is given.", fix="Pass --broker URL.")
    own = bind("database", partial(resolve_database, config), config.table_prefix)
    return [own, url] if has_separate_database(url := resolve_database_broker(config)) else [own]


def import_consumer_broker(text: str) -> Any:
    """Resolve a broker setting for a consumer. Return a URL if possible, and otherwise the imported object.

    If the setting names a Celery publisher with a second broker for non-task events, return that broker's URL.
    """
    broker = _resolve_broker_setting(text)
    return url if isinstance(url := getattr(broker, "events", None), str) else broker


def _resolve_broker_setting(text: str) -> Any:
    from pillarbox.brokers.registry import is_registered
    from pillarbox.config.import_path import is_import_path

    # A URL such as "memory:name" also looks like an import path.
    if not is_import_path(text) or is_registered(text.partition(":")[0].lower()):
        return text
    return _import_setting(text, "a publisher or URL", _is_broker)


def _import_setting(name: str, expected: str, is_valid: Callable[[object], bool]) -> object:
    """Import an object. If it is a class or a factory function, call it, so that each use gets a new instance."""
    from pillarbox.config.import_path import import_object

    value = import_object(name)
    if isinstance(value, type) or (callable(value) and not is_valid(value)):
        value = value()
    if not isinstance(value, str) and not is_valid(value):
        raise ObjectImportError(
            f"{name} is a {type(value).__name__}, not {expected}.",
            fix=f"Name {expected}, or a function that returns one.",
        )
    return value


def _is_broker(value: object) -> bool:
    """Return True for a publisher, or for a broker object that consumers can read from."""
    return hasattr(value, "publish") or hasattr(value, "dead_letters")


def _is_database(value: object) -> bool:
    return isinstance(value, (Engine, URL)) or hasattr(value, "sync_engine")


def dialect_name(database: Database) -> str:
    """Return the name of a database's SQL dialect, without connecting or importing a driver."""
    return parse_url(url_of(database)).get_backend_name()


def _require_setting(value: str | None, key: str, example: str) -> str:
    if value:
        return value
    from pillarbox.config import environment_variable

    raise ConfigError(
        f"No {key} is given.",
        fix="If your code creates a Pillarbox object, run `pillarbox --app MODULE:NAME …` or set PILLARBOX_APP."
        f" Otherwise set {environment_variable(key)}={example}, or `{key} = …` in pillarbox.toml, or pass --{key}.",
    )
