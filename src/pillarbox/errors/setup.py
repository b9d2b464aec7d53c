"""Errors in settings, URLs, imports and optional packages."""

from pillarbox.errors.base import PillarboxError


class SetupError(PillarboxError):
    """The base class for errors in settings, URLs, imports and optional packages."""


class ConfigError(SetupError, code="PB-001"):
    """A setting is unknown or has an invalid value."""

    fix = "Correct the setting. `pillarbox config show` prints each value and where it came from."


class UntrustedConfigFileError(ConfigError, code="PB-150"):
    """The ``pillarbox.toml`` in the working directory could run code, or another user can change it."""

    fix = "If you trust the file, name it: pass --config pillarbox.toml, or set PILLARBOX_CONFIG=pillarbox.toml."


class InvalidUrlError(SetupError, code="PB-002"):
    """A database or broker URL cannot be parsed, or has an unknown option."""

    fix = (
        "Use a URL such as mysql+pymysql://user:pw@host/db, postgresql+psycopg://…, kafka://host:9092 or amqp://…."
        ' The broker can also be "database".'
    )


class MissingDependencyError(SetupError, code="PB-003"):
    """The client library for this database or broker is not installed."""


class IncompatibleDependencyError(SetupError, code="PB-200"):
    """A library has changed an internal name that Pillarbox needs for one of its guarantees."""

    fix = "Upgrade Pillarbox, or install the previous release of the library."


class UsedAfterForkError(SetupError, code="PB-028"):
    """A connection, relay or publisher that was opened before os.fork() was used in the child process.

    A child replaces the idle PostgreSQL and MySQL connections of SQLAlchemy's pools automatically. If it adds an event
    on any other inherited connection to a server, Pillarbox closes that connection. The server then rolls the
    transaction back, and the other processes that use the connection get an error.
    """

    fix = (
        "Close sessions and connections before the fork, and create relays and consumers after it. With SQLite, also"
        " call engine.dispose(close=False) in the child."
    )


class InvalidTablePrefixError(SetupError, code="PB-033"):
    """The table prefix is too long, does not end with an underscore, or contains a reserved word or character."""

    fix = 'Use at most 30 characters from a-z, 0-9 and _. Start with a letter and end with _: table_prefix = "shop_".'


class DuplicateRelayIdError(SetupError, code="PB-034"):
    """Another running relay has the same ``relay.id``, so it is unclear which of them owns a partition."""

    fix = "Give each relay its own relay.id, or leave it unset to generate one from the host name and process ID."


class BrokerMismatchError(SetupError, code="PB-155"):
    """A relay has another broker than the one that the outbox publishes to, or a test system has production's."""

    fix = (
        "Correct the relay's broker URL. To move the outbox to this broker deliberately, run `pillarbox switch-broker"
        " --broker URL --reason TEXT`; see `pillarbox runbook wrong-broker`."
    )


class ObjectImportError(SetupError, code="PB-051"):
    """The object given as module:attribute cannot be imported or has the wrong type."""

    fix = "Name it as package.module:attribute and run the command where that module can be imported."


class TriggersMissingError(SetupError, code="PB-210"):
    """A published model lacks its triggers, or the database has refused to create them."""

    fix = "Run `manage.py migrate` in Django, and otherwise `pillarbox --app MODULE:NAME init`."


class UndeclaredDependencyError(SetupError, code="PB-211"):
    """A published model's ``to_event`` reads a table that is not declared, so changes of that table would be missed."""

    fix = "Add the relation to depends_on, and migrate."


class ListenError(SetupError, code="PB-080"):
    """The dashboard, or the health and metrics server, cannot listen on its address."""

    fix = "Use a free port and an address of this machine: --http 127.0.0.1:9464."


class AuthenticationRequiredError(SetupError, code="PB-082"):
    """The dashboard would be reachable from other machines without authentication."""

    fix = (
        "Keep it on 127.0.0.1 and connect through `ssh -L`, or mount it in your application: Dashboard(…, "
        "login=function)."
    )
