"""Find the configured broker, and create its publisher."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from pillarbox.brokers.database.connection import bind, has_separate_database, is_database_broker, locate
from pillarbox.brokers.publishing import Publisher
from pillarbox.errors import ConfigError
from pillarbox.masking import mask_whole_url
from pillarbox.signatures import signature_of
from pillarbox.wiring.databases import open_tables, resolve_database
from pillarbox.wiring.settings import import_setting, require_setting

if TYPE_CHECKING:
    from pillarbox.config import Config
    from pillarbox.relay import RelaySettings


def publisher_for(
    broker: str | Publisher, settings: RelaySettings, options: Mapping[str, Any] | None = None
) -> Publisher:
    """Create an unopened publisher from a URL, or validate a custom one. Raise ConfigError (PB-001) if that fails."""
    publisher = _make_publisher(broker, settings, options) if isinstance(broker, str) else broker
    problem = _find_publisher_problem(publisher)
    if not problem and options and publisher is broker:
        problem = "is an object, but options can only be used with a broker URL"
    if problem:
        fix = "Pass a broker URL, or a fully configured instance of a subclass of pillarbox.brokers.Publisher."
        raise ConfigError(f"The publisher {type(publisher).__name__} {problem}.", fix=fix)
    return publisher


def _make_publisher(url: str, settings: RelaySettings, options: Mapping[str, Any] | None) -> Publisher:
    from pillarbox.brokers.registry import make_publisher

    try:
        return make_publisher(url, timeout=settings.broker_timeout, **options or {})
    except TypeError as error:
        if not options:
            raise
        raise ConfigError(
            f"The options {', '.join(options)} are not valid for {mask_whole_url(url)}: {error}.",
            fix="Remove them. Settings for the Kafka client belong in options={'config': {...}}.",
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


def broker_url(config: Config) -> str:
    """Return the ``broker`` setting, or raise ConfigError (PB-001) if it is missing."""
    return require_setting(config.broker, "broker", "kafka://host:9092")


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
    return import_setting(text, "a publisher or URL", _is_broker)


def _is_broker(value: object) -> bool:
    """Return True for a publisher, or for a broker object that consumers can read from."""
    return hasattr(value, "publish") or hasattr(value, "dead_letters")


def install_broker(broker: object) -> list[str]:
    """If the database broker has a separate database, create or migrate the tables there. Return what was done."""
    from pillarbox.db.migrations.install import install

    if not has_separate_database(broker):
        return []
    database, table_prefix = locate(broker)
    return [f"In the broker's database: {done}" for done in install(database, ["outbox"], table_prefix=table_prefix)]
