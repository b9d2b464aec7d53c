"""Find the configured broker, and create its publisher."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, cast

from pillarbox.brokers.database.connection import SCHEME, bind, has_separate_database, is_database_broker, locate
from pillarbox.brokers.options import options_of, with_options
from pillarbox.brokers.publishing import Publisher
from pillarbox.brokers.registry import Broker, is_registered, make_publisher
from pillarbox.db.inspection import is_inbox_only
from pillarbox.errors import ConfigError
from pillarbox.support.config.import_path import is_import_path
from pillarbox.support.introspection import signature_of
from pillarbox.support.text.masking import mask_whole_url
from pillarbox.wiring.databases import open_installation, open_tables, resolve_database
from pillarbox.wiring.settings import import_setting, require_setting

if TYPE_CHECKING:
    from pillarbox.support.config import Config


def create_publisher(config: Config) -> Publisher:
    """Create an unopened publisher from the URL, or validate a custom one. Raise ConfigError (PB-001) if that fails."""
    broker = _import_broker(require_broker(config))
    publisher = _make_publisher(broker, config) if isinstance(broker, str) else broker
    if problem := _find_publisher_problem(publisher):
        fix = "Pass a broker URL, or a fully configured instance of a subclass of pillarbox.brokers.Publisher."
        raise ConfigError(f"The publisher {type(publisher).__name__} {problem}.", fix=fix)
    return cast("Publisher", publisher)


def _make_publisher(url: str, config: Config) -> Publisher:
    options = options_of(url)
    url = bind(url, partial(resolve_database, config), config.table_prefix)
    try:
        return make_publisher(url, timeout=config.relay.broker_timeout, **options)
    except TypeError as error:
        if not options:
            raise
        raise ConfigError(
            f"The options {', '.join(options)} are not valid for {mask_whole_url(url)}: {error}.",
            fix="Remove them. Settings for the Kafka client belong in broker_options={'config': {...}}.",
        ) from error


def _find_publisher_problem(publisher: object) -> str:
    """Describe why an object is not a publisher, or return an empty string if it is one."""
    if not isinstance(publisher, Publisher):
        return "does not inherit from pillarbox.brokers.Publisher"
    if not hasattr(publisher, "capabilities"):
        return "has no capabilities"
    try:
        signature_of(publisher.publish).bind([], ())
    except TypeError:
        return "has a publish method that does not take (messages, unordered=())"
    return ""


def require_broker(config: Config) -> object:
    """Return the ``broker`` setting, or raise ConfigError (PB-001) if it is missing."""
    return require_setting(config.broker, "broker", "kafka://host:9092")


def require_broker_url(config: Config) -> str:
    """Return the broker's URL. Raise ConfigError (PB-001) if the broker is missing or is an object."""
    if not isinstance(broker := require_broker(config), str):
        raise ConfigError(
            "This command needs a broker URL, but the application has a publisher object.",
            fix="Pass --broker URL.",
        )
    return broker


def resolve_consumer_broker(config: Config) -> Any:
    """Like `import_consumer_broker`, but for the configured broker. The URL ``database`` gets its database."""
    return bind(import_consumer_broker(require_broker(config)), partial(resolve_database, config), config.table_prefix)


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
        ConfigError: No broker is configured, but the outbox may publish to a separate database (PB-001).
    """
    from pillarbox.core.relay.sql.broker_registry import read_broker

    with open_installation(config) as transactions:
        has_outbox = not transactions.read(is_inbox_only)
    if has_outbox and not config.broker:
        with open_tables(config) as transactions:
            recorded = transactions.read(read_broker)
        # Only a separate database has an address. A Celery publisher can send its events to such a database too.
        if recorded and (recorded.type == "celery" or (recorded.type == SCHEME and recorded.addresses)):
            raise ConfigError(f"This outbox publishes to {recorded}, but no broker is given.", fix="Pass --broker URL.")
    own = [bind("database", partial(resolve_database, config), config.table_prefix)] if has_outbox else []
    return [*own, url] if has_separate_database(url := resolve_database_broker(config)) else own


def import_consumer_broker(setting: object) -> Any:
    """Resolve a broker setting for a consumer. Return a URL if possible, and otherwise the imported object.

    If the setting names a Celery publisher with a second broker for non-task events, return that broker's URL.
    """
    broker = _import_broker(setting)
    return url if isinstance(url := getattr(broker, "events", None), str) else broker


def _import_broker(setting: object) -> object:
    """Import the URL or the object that an import path names. Return any other setting unchanged."""
    # A URL such as "memory:name" also looks like an import path.
    if isinstance(setting, str) and is_import_path(setting) and not is_registered(setting.partition(":")[0].lower()):
        return with_options(import_setting(setting, "a publisher or URL", _is_broker), options_of(setting))
    return setting


def _is_broker(value: object) -> bool:
    """Return True for a publisher, or for a broker object that consumers can read from."""
    return hasattr(value, "publish") or isinstance(value, Broker)


def install_broker(broker: object) -> list[str]:
    """If the database broker has a separate database, create or migrate the tables there. Return what was done."""
    from pillarbox.db.migrations.install import install

    if not has_separate_database(broker):
        return []
    database, table_prefix = locate(broker)
    return [f"In the broker's database: {done}" for done in install(database, ["outbox"], table_prefix=table_prefix)]
