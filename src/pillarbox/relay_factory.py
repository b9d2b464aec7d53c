"""Putting the parts together: from settings to an engine, a connection with checked tables, a relay."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, cast

from sqlalchemy import URL, Engine, event, make_url
from sqlalchemy.exc import SQLAlchemyError

from pillarbox import __version__
from pillarbox.db.credentials import Database, url_of
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.errors import parse_url, translate_error
from pillarbox.db.inspection import check_schema
from pillarbox.db.transactions import Transactions
from pillarbox.errors import ConfigError, DatabaseUnavailableError, ObjectImportError, TablesMissingError
from pillarbox.masking import mask_whole_url
from pillarbox.memory_limit import cap_to_memory_limit
from pillarbox.signatures import signature_of

if TYPE_CHECKING:  # slow to import: the library does without the settings, and most commands without a relay
    from pillarbox.brokers.publishing import Publisher
    from pillarbox.config import Config, RelayConfig
    from pillarbox.ops.facts import Backlog
    from pillarbox.ops.status import Monitor
    from pillarbox.relay import Relay, RelaySettings
    from pillarbox.retention.pruner import ArchiveFunction, PruneSettings


@contextmanager
def open_engine(config: Config, *, pool_size: int = 4, timeouts: Timeouts | None = None) -> Iterator[Engine]:
    """The engine of the configured database, disposed of at the end. Driver errors become PillarboxErrors."""
    database = database_of(config)
    url = url_of(database)
    engine = relay_engine(database, pool_size=pool_size, timeouts=timeouts, table_prefix=config.table_prefix)
    try:
        yield engine
    except SQLAlchemyError as error:
        raise translate_error(error, url) from error
    except RuntimeError as error:
        if "cryptography" not in str(error):  # PyMySQL's way to say that caching_sha2_password needs that package
            raise
        raise translate_error(error, url) from error
    finally:
        engine.dispose()


@contextmanager
def open_checked_engine(config: Config, *, pool_size: int = 4, timeouts: Timeouts | None = None) -> Iterator[Engine]:
    """`open_engine`, tables checked: TablesMissingError (PB-006) or SchemaMismatchError (PB-007) when they do not fit."""
    refuse_missing_file(url_of(database_of(config)))
    with open_engine(config, pool_size=pool_size, timeouts=timeouts) as engine:
        Transactions(engine).read(check_schema)
        yield engine


@contextmanager
def open_tables(config: Config) -> Iterator[Transactions]:
    """Short transactions on a database with outbox tables, for looking and for operations."""
    with open_checked_engine(config) as engine:
        yield Transactions(engine)


@contextmanager
def open_monitor(config: Config, inboxes: Sequence[Database] = ()) -> Iterator[Monitor]:
    """A monitor of the configured outbox. Nothing is connected yet. ``inboxes``: further databases of consumers."""
    from pillarbox.ops.status import MONITOR_TIMEOUTS, Monitor

    refuse_missing_file(url_of(database_of(config)))
    with open_engine(config, pool_size=2, timeouts=MONITOR_TIMEOUTS) as engine, ExitStack() as stack:
        others = [relay_engine(one, pool_size=1, timeouts=MONITOR_TIMEOUTS) for one in inboxes]
        for one in others:
            stack.callback(one.dispose)
            refuse_missing_file(one.url)
        yield Monitor(engine, others)


def look_at(config: Config, inboxes: Sequence[Database] = ()) -> Backlog:
    """One look for the metrics, with a new login. That the database does not answer is a finding, too."""
    from pillarbox.ops.diagnose.database import diagnose_database_error
    from pillarbox.ops.facts import Backlog

    try:
        with open_monitor(config, inboxes) as monitor:
            return monitor.backlog()
    except DatabaseUnavailableError as error:
        return Backlog({}, {}, None, 0, 0, findings=[diagnose_database_error(str(error))])


@contextmanager
def open_pruning_engine(config: Config) -> Iterator[Engine]:
    """`open_checked_engine` for a pruner: it waits for a lock no longer than a second, others come first."""
    with open_checked_engine(config, pool_size=2, timeouts=Timeouts(lock=1)) as engine:
        yield engine


def prune_rules(config: Config, archive_function: ArchiveFunction | None = None) -> PruneSettings:
    """The configured retention. ``archive_function`` is what ``retention.archive`` names, unless that is a table."""
    from pillarbox.retention.policy import RetentionPeriods
    from pillarbox.retention.pruner import ARCHIVE_TO_TABLE, PruneSettings

    found = config.retention
    archive = ARCHIVE_TO_TABLE if found.archive == ARCHIVE_TO_TABLE else archive_function
    keep = RetentionPeriods(sent=found.keep, dead=found.keep_dead)
    return PruneSettings(
        keep,
        rate=found.rate,
        batch=found.batch,
        interval=found.interval,
        archive=archive,
        minimal_row_image=found.minimal_row_image,
    )


@contextmanager
def build_relay(config: Config, relay_id: str | None = None, *, wait_for_database: bool = True) -> Iterator[Relay]:
    """A relay that is ready to run, and waits for database, tables and broker by itself.

    ``relay_id`` is its name in leases and receipts; the default is a new one. Raises what is wrong with either URL; not
    ``patient``: also what is wrong with the database or its tables now.
    """
    settings = relay_settings(config.relay)
    publisher = publisher_for(broker_of(config), settings)
    with open_engine(config) if wait_for_database else open_checked_engine(config) as engine:
        # What is archived goes by the pruner, which hands it over first.
        at_once = config.retention.by_relay and config.retention.keep == 0 and config.retention.archive is None
        yield _relay(engine, publisher, settings, relay_id, keep_sent=not at_once)


def relay_for(
    database: Database,
    broker: str | Publisher,
    settings: RelaySettings | None = None,
    *,
    options: Mapping[str, Any] | None = None,
    keep_sent: bool = True,
    table_prefix: str = "",
) -> Relay:
    """A relay for an application that runs its own: ``with relay_for(engine, broker_url).started(): …``.

    ``database`` is an Engine, an AsyncEngine or a URL. Of an engine it takes how that logs in, asked anew for each
    connection, so that tokens stay fresh. ``broker`` is a URL or a publisher of your own (:class:`.ports.Publisher`);
    ``options`` are the publisher's, for Kafka ``{"config": {"oauth_cb": …}}`` with further settings of its client.

    ``keep_sent`` False deletes each event with its settlement, but never the highest id.
    ``table_prefix`` is the Outbox's. It has its own pool of connections and its own threads, so that requests do not
    wait for it. Nothing is connected yet, and nothing that is away keeps the application from starting: see
    :meth:`.Relay.run`. Raises InvalidUrlError, MissingDependencyError or InvalidTablePrefixError.
    """
    from pillarbox.relay import RelaySettings

    settings = settings or RelaySettings()
    publisher = publisher_for(broker, settings, options)
    return _relay(relay_engine(database, table_prefix=table_prefix), publisher, settings, keep_sent=keep_sent)


def publisher_for(
    broker: str | Publisher, settings: RelaySettings, options: Mapping[str, Any] | None = None
) -> Publisher:
    """Not opened. ConfigError (PB-001) for something that is neither a URL nor a publisher, or for other options."""
    if not isinstance(broker, str):
        if why := _unfit(broker) or (options and "takes no options here"):
            fix = "Give a broker's URL, or an object like pillarbox.ports.Publisher, made with all that it needs."
            raise ConfigError(f"The publisher {type(broker).__name__} {why}.", fix=fix)
        return broker
    from pillarbox.brokers.registry import make_publisher

    try:
        return make_publisher(broker, deadline=settings.broker_deadline, **options or {})
    except TypeError as error:
        if not options:
            raise
        raise ConfigError(
            f"The options {', '.join(options)} do not fit {mask_whole_url(broker)}: {error}.",
            fix="Leave them out; settings of Kafka's client go into options={'config': {…}}.",
        ) from error


def _unfit(publisher: object) -> str:
    """What a publisher of the user's own lacks; empty when nothing."""
    missing = [name for name in ("capabilities", "open", "publish", "close") if not hasattr(publisher, name)]
    if missing:
        return f"has no {', '.join(missing)}"
    try:
        signature_of(cast("Publisher", publisher).publish).bind([], ())
    except TypeError:
        return "has a method publish that does not take (messages, unordered=())"
    return ""


def _relay(
    engine: Engine,
    publisher: Publisher,
    settings: RelaySettings,
    relay_id: str | None = None,
    *,
    keep_sent: bool = True,
) -> Relay:
    from pillarbox.brokers.greenlets import adapt_to_greenlets
    from pillarbox.cdc.store import ModeSwitchingStore
    from pillarbox.relay.loop import RelayLoop

    if engine.dialect.name == "sqlite":
        event.listen(engine, "do_connect", lambda *_: refuse_missing_file(str(engine.url)))
    store = ModeSwitchingStore(
        engine,
        source=settings.source,
        relay_id=relay_id or new_relay_id(),
        lease=settings.lease,
        host=socket.gethostname(),
        version=__version__,
        keep_sent=keep_sent,
    )
    publisher = adapt_to_greenlets(publisher, engine.driver)
    return RelayLoop(
        store, publisher, settings, journal=store.journal, transaction_log=store, broker_registry=store.broker_registry
    )


def relay_settings(relay: RelayConfig) -> RelaySettings:
    """What the relay itself wants to know, out of the command line's tree."""
    from pillarbox.relay import RelaySettings
    from pillarbox.retry import RetryPolicy

    retry = RetryPolicy(**relay.retry.model_dump())
    return RelaySettings(
        lease=relay.lease,
        broker_deadline=relay.broker_deadline,
        batch=relay.batch,
        retry=retry,
        poll_min=relay.poll_min,
        poll_max=relay.poll_max,
        due_interval=relay.due_interval,
        linger=relay.linger,
        on_failure=relay.on_failure,
        max_bytes=cap_to_memory_limit(relay.max_bytes),
        source=relay.source,
        late_commit=relay.late_commit,
        probe_interval=relay.probe_interval,
    )


def new_relay_id() -> str:
    """``host-pid-random``: unique, also when a container gets the same host name and pid again."""
    tail = f"-{os.getpid()}-{secrets.token_hex(3)}"
    host = socket.gethostname().encode("ascii", "replace").decode().replace(" ", "_")
    return host[: 64 - len(tail)] + tail


def database_url(config: Config) -> str:
    """The configured database, or ConfigError (PB-001) that says where to put it."""
    return _needed(config.database, "database", "mysql+pymysql://user:password@host/name")


def broker_url(config: Config) -> str:
    """The configured broker, or ConfigError (PB-001) that says where to put it."""
    return _needed(config.broker, "broker", "kafka://host:9092")


def config_for(database: Database, broker: str | None = None, table_prefix: str = "") -> Config:
    """Settings for a caller that has no file. An engine stays as it is, so that how it logs in is kept."""
    from pillarbox.config import Config

    if not isinstance(database, str) and not _is_database(database):
        raise ConfigError(f"The database is a {type(database).__name__}.", fix="Pass an engine or a URL.")
    return Config(table_prefix=table_prefix).model_copy(update={"database": database, "broker": broker})


def database_of(config: Config) -> Database:
    """The configured database: its URL, or what ``module:attribute`` names. ConfigError (PB-001), ObjectImportError
    (PB-051)."""
    from pillarbox.config.import_path import is_import_path

    text = database_url(config)
    if _is_database(text) or not is_import_path(text):
        return text
    return cast("Database", _named(text, "an engine or URL", _is_database))


def broker_of(config: Config) -> Any:
    """The configured broker: its URL, or what ``module:attribute`` names: a URL or a publisher."""
    return _broker(broker_url(config))


def broker_to_read(text: str) -> Any:
    """The same for consumers and their dead letters (:class:`.consume.brokers.DeadLetterBroker`). A publisher of tasks
    stands for the URL in its ``events``."""
    found = _broker(text)
    return url if isinstance(url := getattr(found, "events", None), str) else found


def _broker(text: str) -> Any:
    from pillarbox.brokers.registry import is_registered
    from pillarbox.config.import_path import is_import_path

    if not is_import_path(text) or is_registered(text.partition(":")[0].lower()):  # embedded:log
        return text
    return _named(text, "a publisher or URL", _is_broker)


def _named(name: str, what: str, fits: Callable[[object], bool]) -> object:
    """The object, or what a function of that name returns: a new one for each use."""
    from pillarbox.config.import_path import import_object

    found = import_object(name)
    if isinstance(found, type) or (callable(found) and not fits(found)):
        found = found()
    if not isinstance(found, str) and not fits(found):
        raise ObjectImportError(
            f"{name} is a {type(found).__name__}, not {what}.", fix=f"Name {what}, or a function for it."
        )
    return found


def _is_broker(found: object) -> bool:
    return hasattr(found, "publish") or hasattr(found, "dead_letters")


def _is_database(found: object) -> bool:
    return isinstance(found, (Engine, URL)) or hasattr(found, "sync_engine")


def dialect_name(database: Database) -> str:
    """The SQL dialect of a database, without connecting or importing a driver."""
    return parse_url(url_of(database)).get_backend_name()


def _needed(value: str | None, key: str, example: str) -> str:
    if value:
        return value
    from pillarbox.config import environment_variable

    raise ConfigError(
        f"No {key} is given.",
        fix=f"Set {environment_variable(key)}={example}, or `{key} = …` in pillarbox.toml, or pass --{key}.",
    )


def refuse_missing_file(url: str | URL) -> None:
    """SQLite creates a missing file on connect; a mistyped path would leave an empty database behind."""
    if not str(url).startswith("sqlite") or dialect_name(url) != "sqlite":
        return
    name = make_url(url).database
    # Not Path.exists, which raises for a name that is too long.
    if name and name != ":memory:" and not name.startswith("file:") and not os.path.exists(name):
        raise TablesMissingError(f"There is no SQLite file {name}.")
