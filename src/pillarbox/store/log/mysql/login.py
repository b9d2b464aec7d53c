"""The log is read by PyMySQL, also where the application and the relay's own engine have mysqlclient."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final

from sqlalchemy import Engine, event
from sqlalchemy.pool import ConnectionPoolEntry

from ....errors import LogUnfit
from ...connections.engines import relay_engine
from ...connections.logins import login_beyond_url

_SAME: Final = ("host", "port", "unix_socket", "user", "password", "database", "ssl", "ssl_mode")
_FILES: Final = ("read_default_file", "read_default_group")
_NAMES: Final = {name: name for name in (*_SAME, *_FILES)} | {"passwd": "password", "db": "database"}


def by_pymysql(engine: Engine) -> Engine:
    """One that logs in as ``engine`` does, whose password need not be in its URL: Django's is not."""
    if engine.driver == "pymysql":
        return engine
    ours = relay_engine(engine.url.set(drivername="mysql+pymysql"))

    @event.listens_for(ours, "do_connect")
    def log_in(_dialect: object, record: ConnectionPoolEntry, _arguments: object, parameters: dict[str, Any]) -> None:
        found = login_beyond_url(engine, record)
        if isinstance(found, Mapping):
            parameters |= {_NAMES[name]: value for name, value in found.items() if name in _NAMES}
        else:
            found.close()
            raise LogUnfit(
                "This engine makes its connections by a function of its own, and not with PyMySQL.",
                fix="Give the relay a URL, or have that function use PyMySQL.",
            )
        if mode := parameters.pop("ssl_mode", None):
            parameters |= _tls(mode.upper(), parameters.get("ssl") or {})

    return ours


def _tls(mode: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """mysqlclient's ``ssl_mode`` for PyMySQL, which checks no name unless it is told of an authority.

    >>> _tls("VERIFY_CA", {"ca": "ca.pem"})
    {'ssl': {'ca': 'ca.pem', 'verify_mode': True, 'check_hostname': False}}
    """
    if mode in ("DISABLED", "PREFERRED"):
        return {"ssl_disabled": mode == "DISABLED"}
    if not given.keys() & {"ca", "capath"}:
        system = ssl.get_default_verify_paths()
        given = {**given, "ca": system.cafile, "capath": system.capath or system.openssl_capath}
    return {"ssl": {**given, "verify_mode": mode != "REQUIRED", "check_hostname": mode == "VERIFY_IDENTITY"}}
