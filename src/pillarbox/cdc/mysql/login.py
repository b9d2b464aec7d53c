"""The log is read by PyMySQL, also where the application and the relay's own engine have mysqlclient."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from sqlalchemy import Engine, event
from sqlalchemy.pool import ConnectionPoolEntry

from pillarbox.db.credentials import resolve_credentials
from pillarbox.db.engines import relay_engine
from pillarbox.db.tls import MYSQL_MODES, read_mysql_tls
from pillarbox.errors import LogMisconfiguredError

_SAME: Final = ("host", "port", "unix_socket", "user", "password", "database")
_FILES: Final = ("read_default_file", "read_default_group")
_NAMES: Final = {name: name for name in (*_SAME, *_FILES)} | {"passwd": "password", "db": "database"}


def by_pymysql(engine: Engine) -> Engine:
    """One that logs in as ``engine`` does, whose password need not be in its URL: Django's is not."""
    if engine.driver == "pymysql":
        return engine
    ours = relay_engine(engine.url.set(drivername="mysql+pymysql"))

    @event.listens_for(ours, "do_connect")
    def log_in(_dialect: object, record: ConnectionPoolEntry, _arguments: object, parameters: dict[str, Any]) -> None:
        found = resolve_credentials(engine, record)
        if isinstance(found, Mapping):
            parameters |= {_NAMES[name]: value for name, value in found.items() if name in _NAMES}
            parameters |= {name: value for name, value in found.items() if name.startswith("ssl")}
        else:
            found.close()
            raise LogMisconfiguredError(
                "This engine makes its connections by a function of its own, and not with PyMySQL.",
                fix="Give the relay a URL, or have that function use PyMySQL.",
            )
        parameters["ssl_mode"] = MYSQL_MODES[read_mysql_tls(parameters, engine.driver).mode]  # by mysqlclient's rules

    return ours
