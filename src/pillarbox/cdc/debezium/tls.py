"""The connector's TLS settings. It never connects with weaker TLS than the application, unless `--set` says so."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from pillarbox.brokers.url import parse_broker_url
from pillarbox.db.tls import MYSQL_MODES, Tls
from pillarbox.errors import ConfigError

_POSTGRES_OPTIONS: Final = ("sslrootcert", "sslcert", "sslkey", "sslpassword")
_MARIADB_MODES: Final = {
    "disable": "disable",
    "require": "trust",
    "verify-ca": "verify-ca",
    "verify-full": "verify-full",
}
_HISTORY: Final = ("schema.history.internal.producer", "schema.history.internal.consumer")


def database_tls_settings(server: str, tls: Tls | None, overrides: Mapping[str, str]) -> dict[str, str]:
    """Translate the application's TLS options; ``tls`` is None if they are unknown. Raises ConfigError (PB-001)."""
    setting = "database.sslmode" if server == "PostgreSQL" else "database.ssl.mode"
    if tls is None:
        _require_override(["those in the application's own connect function"], [setting], overrides)
        return {}
    if server != "PostgreSQL":  # Java reads key stores instead of PEM files
        _require_override(tls.options, [setting], overrides)
        mode = _MARIADB_MODES.get(tls.mode) if server == "MariaDB" else MYSQL_MODES[tls.mode].lower()
        return {setting: mode} if mode and tls.mode != "prefer" else {}
    _require_override(tls.options.keys() - _POSTGRES_OPTIONS, [setting], overrides)
    settings = {f"database.{name}": tls.options[name] for name in _POSTGRES_OPTIONS if name in tls.options}
    if tls.options.get("sslrootcert") == "system":
        del settings["database.sslrootcert"]
        return {**settings, setting: "verify-full", "database.sslfactory": "org.postgresql.ssl.DefaultJavaSSLFactory"}
    verifies = tls.mode == "require" and "sslrootcert" in tls.options  # as libpq does
    return {**settings, setting: "verify-ca" if verifies else tls.mode}


def history_tls_settings(broker: str, overrides: Mapping[str, str]) -> dict[str, str]:
    """The same for the Kafka clients of the schema history, which connect to the hosts of the broker URL."""
    url = parse_broker_url(broker, example="kafka://host:9092", default_port=9092)
    protocols = [f"{client}.security.protocol" for client in _HISTORY]
    _require_override([name for name in url.options if "ssl." in name], protocols, overrides)
    protocol = url.options.get("security.protocol", "" if url.user is None else "SASL_SSL").upper()
    return dict.fromkeys(protocols, protocol) if protocol else {}


def _require_override(options: Collection[str], settings: Collection[str], overrides: Mapping[str, str]) -> None:
    if options and not all(setting in overrides for setting in settings):
        raise ConfigError(
            f"These TLS options cannot be translated for Debezium: {', '.join(sorted(options))}.",
            fix=f"Configure the connector's TLS yourself: {' '.join(f'--set {name}=…' for name in settings)}, and --set"
            " for the trust store and key store on the workers.",
        )
