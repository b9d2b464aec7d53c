"""An application's own engine, and how it logs in: connections of ours do the same, asked anew for each.

A password may be a token that is good for minutes (RDS IAM, Azure AD), handed out by a listener of ``do_connect``;
certificates may stand in ``connect_args``, and a function of the application (``creator``) may make the connection.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from inspect import getclosurevars, isfunction
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from sqlalchemy import URL, Engine, event
from sqlalchemy.pool import ConnectionPoolEntry

from pillarbox.db.pooler import set_in_transactions
from pillarbox.errors import ConfigError

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine  # slow to import, and most processes do without

Database: TypeAlias = "Engine | AsyncEngine | URL | str"
"""What people hold of a database: their engine, its URL, or the text of one."""

_SYNC: Final = {
    "asyncpg": "postgresql+psycopg",
    "psycopg_async": "postgresql+psycopg",
    "aiomysql": "mysql+pymysql",
    "asyncmy": "mysql+pymysql",
    "aiosqlite": "sqlite",
}
_SSL_MODES: Final = {True: "verify-full", False: "disable"}


def url_of(database: Database) -> URL | str:
    """Where it is; the URL of an engine has its password."""
    return database if isinstance(database, (str, URL)) else database.url


def for_sync_driver(url: URL) -> URL:
    """The same place by the synchronous driver that relay and commands use.

    >>> from sqlalchemy import make_url
    >>> for_sync_driver(make_url("postgresql+asyncpg://db/shop?ssl=require"))
    postgresql+psycopg://db/shop?sslmode=require
    """
    driver = url.drivername.partition("+")[2]
    if driver not in _SYNC:
        return url
    if driver == "asyncpg":
        known = {name: url.query[name] for name in ("host", "port") if name in url.query}
        url = url.set(query=known | _libpq_tls(url.query))
    return url.set(drivername=_SYNC[driver])


def copy_credentials(ours: Engine, theirs: Engine | AsyncEngine, own: Mapping[str, Any]) -> None:
    """Have connections of ``ours`` made with the arguments of ``theirs`` at that moment; ``own`` ones win.

    Raises ConfigError (PB-001) for an async engine that makes its connections by a function of its own.
    """
    engine: Engine = getattr(theirs, "sync_engine", theirs)  # type: ignore[arg-type]
    if engine.dialect.is_async and _arguments(engine) is None:
        raise ConfigError(
            "This AsyncEngine connects by a function of its own (async_creator), which only async code can call.",
            fix="Give an Engine with a creator, or a URL.",
        )

    @event.listens_for(ours, "do_connect")
    def do_connect(_dialect: object, record: ConnectionPoolEntry, _arguments: Any, parameters: dict[str, Any]) -> Any:
        found = resolve_credentials(engine, record)
        if not isinstance(found, Mapping):  # a connection
            _settle(found, ours.dialect.driver, record, own)
            return found
        more = _for_libpq(found) if engine.dialect.driver == "asyncpg" else found
        options = " ".join(filter(None, (more.get("options"), parameters.get("options"))))
        parameters |= {name: value for name, value in more.items() if name not in own}
        if options:
            parameters["options"] = options
        return None


def _arguments(engine: Engine) -> tuple[list[Any], dict[str, Any]] | None:
    """What SQLAlchemy's own function for new connections closes over; None for another function."""
    creator: Any = engine.pool._creator
    known = getclosurevars(creator).nonlocals if isfunction(creator) else {}
    positional = known.get("cargs_tup", known.get("cargs", ()))  # renamed within SQLAlchemy 2.0
    return (list(positional), dict(known["cparams"])) if "cparams" in known else None


def resolve_credentials(engine: Engine, record: ConnectionPoolEntry) -> Any:
    """What the engine's arguments and listeners add to its URL or change of it; or the connection that they made."""
    known = _arguments(engine)
    if known is None:
        return engine.pool._invoke_creator(record)
    positional, named = known
    for listener in engine.dialect.dispatch.do_connect:
        made = listener(engine.dialect, record, positional, named)
        if made is not None:
            return made
    _, of_url = engine.dialect.create_connect_args(engine.url)
    return {name: value for name, value in named.items() if name not in of_url or of_url[name] != value}


def _settle(made: Any, driver: str, record: ConnectionPoolEntry, own: Mapping[str, Any]) -> None:
    """Give a connection that somebody else made the settings of ours, as far as it takes them afterwards."""
    if "options" in own:
        set_in_transactions(record, made, own["options"])
        if driver == "psycopg":
            from pillarbox.db import psycopg_connection

            psycopg_connection.adopt(made, own["tcp_user_timeout"] / 1_000 + 1)
        return
    for name in ("read_timeout", "write_timeout"):
        if hasattr(made, f"_{name}"):  # PyMySQL looks at them with each packet
            setattr(made, f"_{name}", own[name])
    with made.cursor() as cursor:
        cursor.execute(own["init_command"])


def _for_libpq(given: Mapping[str, Any]) -> dict[str, Any]:
    """asyncpg's arguments by the names that psycopg has for them."""
    found = {name: given[name] for name in ("host", "port", "user", "password") if name in given}
    if callable(found.get("password")):
        found["password"] = found["password"]()
    if "database" in given:
        found["dbname"] = given["database"]
    if settings := given.get("server_settings"):
        found["options"] = " ".join(
            f"-c {name}={str(value).replace(' ', chr(92) + ' ')}" for name, value in settings.items()
        )
    return found | _libpq_tls(given)


def _libpq_tls(given: Mapping[str, Any]) -> dict[str, Any]:
    """The TLS options among asyncpg's arguments, by libpq's names. libpq refuses those that it does not know."""
    if isinstance(given.get("ssl"), ssl.SSLContext) or "dsn" in given:
        raise ConfigError(
            "The AsyncEngine has an SSLContext or a dsn, which asyncpg takes and psycopg does not.",
            fix="Give the relay an Engine or a URL with sslmode=verify-full&sslrootcert=FILE.",
        )
    prefixes = ("ssl", "tls", "channel_binding", "gssencmode")
    options = {name: value for name, value in given.items() if name.startswith(prefixes) and value is not None}
    if (mode := options.pop("ssl", None)) is not None:
        mode = _SSL_MODES.get(mode, mode)
        if options.setdefault("sslmode", mode) != mode:
            raise ConfigError("The database's options ssl and sslmode differ.", fix="Remove one of them.")
    if str(given.get("direct_tls")).lower() in ("true", "1"):
        options["sslnegotiation"] = "direct"
    return options
