"""TLS options of database connections take effect, for every driver and wherever they are given."""

import asyncio
import shutil
import socket
import ssl
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pymysql
import pytest
from sqlalchemy import Engine, create_engine, exc, make_url
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import install
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.consumer_engine import consumer_async_engine, consumer_engine, is_async_url
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.network_timeouts import copy_engine_with_timeouts
from pillarbox.errors import ConfigError
from pillarbox.ops.debezium.manager import identify_connector
from pillarbox.ops.debezium.settings import ConnectorOptions, connector_settings
from pillarbox.support.config.locations import with_options
from services.access import wait_for_removals
from services.own_postgres import own_postgres
from services.versions import get_version
from tests.support.databases.tls import certificates as certificates
from tests.support.databases.tls import mysql_with_tls as mysql_with_tls

pytestmark = pytest.mark.services
CIPHER = "SHOW SESSION STATUS LIKE 'Ssl_cipher'"


def with_driver(url: str, driver: str, query: str = "") -> str:
    return f"{make_url(url).get_backend_name()}+{driver}://{url.partition('://')[2]}?{query}"


def first_row(engine: Engine, sql: str = "SELECT 1") -> Any:
    try:
        with engine.connect() as connection:
            return connection.exec_driver_sql(sql).one()
    finally:
        engine.dispose()


def first_row_as_async_consumer(url: str, sql: str = "SELECT 1") -> Any:
    async def query() -> Any:
        engine = consumer_async_engine(url)
        try:
            async with engine.connect() as connection:
                return (await connection.exec_driver_sql(sql)).one()
        finally:
            await engine.dispose()

    return asyncio.run(query())


def settings_for(database: Engine | str, broker: str = "kafka://host", **overrides: str) -> dict[str, str]:
    engine = create_own_engine(database)
    with engine.connect() as connection:
        table, name = identify_connector(connection, None)
    engine.dispose()
    return connector_settings(name, table, engine.url, ResolvedBroker.of(broker), ConnectorOptions(overrides=overrides))


@pytest.mark.parametrize(
    ("driver", "query"),
    [("asyncpg", "sslmode=verify-full"), ("asyncpg", "sslrootcert=ca.pem"), ("psycopg", "sslrootcert=ca.pem")],
)
def test_postgres_without_tls_is_refused(postgres_url: str, driver: str, query: str) -> None:
    with pytest.raises(exc.OperationalError, match="server does not support SSL"):
        first_row(create_own_engine(with_driver(postgres_url, driver, query)))


def test_consumers_and_async_engines_refuse_postgres_without_tls(postgres_url: str) -> None:
    with pytest.raises(exc.OperationalError, match="server does not support SSL"):
        first_row(consumer_engine(with_driver(postgres_url, "psycopg2", "sslrootcert=ca.pem")))
    with pytest.raises(ConnectionError, match="rejected SSL"):
        first_row_as_async_consumer(with_driver(postgres_url, "asyncpg", "sslmode=require"))
    engine = create_async_engine(
        with_driver(postgres_url, "asyncpg"), connect_args={"dsn": "postgres://?sslmode=require"}
    )
    with pytest.raises(ConfigError, match="dsn"):
        first_row(create_own_engine(engine))


@pytest.mark.long
def test_debezium_gets_the_tls_of_connect_args(certificates: Path) -> None:
    files = {"ssl_cert_file": f"{certificates}/postgres.pem", "ssl_key_file": f"{certificates}/postgres.key"}
    tls = {"sslmode": "verify-ca", "sslrootcert": f"{certificates}/ca.pem"}
    with own_postgres(wal_level="logical", ssl="on", **files) as server:
        application = create_engine(server.url, connect_args=tls)
        install(application)

        assert settings_for(application).items() >= {f"database.{name}": value for name, value in tls.items()}.items()
        assert settings_for(with_driver(server.url, "psycopg2", "sslmode=require"))["database.sslmode"] == "require"
        with pytest.raises(ConfigError, match="ssl_min_protocol_version"):
            settings_for(f"{server.url}?sslmode=require&ssl_min_protocol_version=TLSv1.3")


@pytest.mark.parametrize(
    ("arguments", "query"),
    [
        ({"ssl_ca": "{other}"}, ""),
        ({"ssl": {"check_hostname": True}}, ""),
        ({}, "ssl_ca={other}&ssl_verify_cert=true"),
        ({}, "ssl_ca={ca}&ssl_verify_identity=true"),
        ({}, "ssl_ca={other}&ssl_disabled=false"),
        ({}, "ssl_ca={ca}&ssl_mode=VERIFY_IDENTITY"),
        ({"read_default_file": "{option_file}"}, ""),
    ],
)
def test_mysql_rejects_a_certificate_of_another_authority_or_host(
    mysql_with_tls: str, certificates: Path, tmp_path: Path, arguments: dict[str, Any], query: str
) -> None:
    paths = {"ca": certificates / "ca.pem", "other": certificates / "other/ca.pem", "option_file": tmp_path / "my.cnf"}
    paths["option_file"].write_text("[client]\nssl-mode = VERIFY_CA\n")
    arguments = {name: value.format(**paths) if isinstance(value, str) else value for name, value in arguments.items()}
    application = create_engine(f"{mysql_with_tls}?{query.format(**paths)}", connect_args=arguments)
    with pytest.raises(exc.OperationalError, match="CERTIFICATE_VERIFY_FAILED"):
        first_row(create_own_engine(application))


def test_mysql_accepts_a_certificate_of_the_given_ca(mysql_with_tls: str, certificates: Path) -> None:
    query = f"ssl_ca={certificates}/ca.pem&ssl_verify_identity=true"
    url = with_driver(mysql_with_tls.replace("127.0.0.1", "localhost"), "asyncmy", query)
    assert first_row(create_own_engine(url), CIPHER)[1]
    assert first_row_as_async_consumer(url, CIPHER)[1]


@pytest.mark.parametrize("driver", ["pymysql", "asyncmy"])
def test_the_documented_mysql_options_verify_the_host_in_the_application_and_in_the_relay(
    mysql_with_tls: str, certificates: Path, driver: str
) -> None:
    url = with_driver(mysql_with_tls, driver, f"ssl_ca={certificates}/ca.pem&ssl_check_hostname=true")
    application = create_async_engine(url) if driver == "asyncmy" else create_engine(url)

    def connect() -> object:
        return application.connect() if isinstance(application, Engine) else asyncio.run(application.connect().start())

    with pytest.raises(exc.OperationalError, match="IP address mismatch"):
        connect()
    with pytest.raises(exc.OperationalError, match="IP address mismatch"):
        first_row(create_own_engine(application))


@pytest.mark.parametrize("query", ["", "ssl_mode=REQUIRED"])
@pytest.mark.parametrize("open_engine", [create_own_engine, copy_engine_with_timeouts], ids=["relay", "consumer"])
def test_mysql_encrypts_without_loading_certificates_that_it_does_not_verify(
    mysql_with_tls: str, open_engine: Callable[[Engine], Engine], query: str
) -> None:
    engine = open_engine(create_engine(f"{mysql_with_tls}?{query}"))
    with engine.connect() as connection:
        driver_connection: Any = connection.connection.driver_connection
        assert driver_connection.ctx.cert_store_stats()["x509"] == 0
    assert first_row(engine, CIPHER)[1]


def test_mysql_uses_a_replaced_ca_file_without_a_restart(
    mysql_with_tls: str, certificates: Path, tmp_path: Path
) -> None:
    ca = shutil.copy(certificates / "other/ca.pem", tmp_path)
    engine = create_own_engine(f"{mysql_with_tls}?ssl_ca={ca}&ssl_mode=VERIFY_CA")
    with pytest.raises(exc.OperationalError, match="CERTIFICATE_VERIFY_FAILED"):
        first_row(engine)
    shutil.copy(certificates / "ca.pem", ca)
    assert first_row(engine, CIPHER)[1]


@pytest.mark.parametrize("database_name", ["mysql57"], indirect=True)
@pytest.mark.parametrize("driver", ["pymysql", "mysqldb", "aiomysql", "asyncmy"])
def test_a_verifying_mode_sends_no_login_to_a_server_without_tls(
    request: pytest.FixtureRequest, database_url: str, certificates: Path, driver: str
) -> None:
    if driver == "mysqldb":
        request.getfixturevalue("mysqldb")
    server = make_url(database_url)
    with socket.create_connection((server.host, server.port or 0), timeout=10) as connection:
        greeting = connection.recv(1_024)
    with socket.create_server(("127.0.0.1", 0)) as impostor, ThreadPoolExecutor() as pool:
        received = pool.submit(record_reply, impostor, greeting)
        url = f"mysql+{driver}://alice:secret@127.0.0.1:{impostor.getsockname()[1]}/shop"
        url += f"?ssl_mode=VERIFY_CA&ssl_ca={certificates}/ca.pem"
        with pytest.raises((ConfigError, exc.OperationalError, OSError)):
            first_row_as_async_consumer(url) if is_async_url(url) else first_row(consumer_engine(url))
        socket.create_connection(impostor.getsockname(), timeout=10).close()  # in case the driver has not connected
        assert b"alice" not in received.result()


def record_reply(listener: socket.socket, greeting: bytes) -> bytes:
    """Greet one client as a MySQL server does, and return its first reply."""
    client, _ = listener.accept()
    with client, suppress(ConnectionError):
        client.sendall(greeting)
        return client.recv(1_024)
    return b""


@pytest.mark.parametrize("database_name", ["mysql57"], indirect=True)
def test_a_server_without_tls_is_asked_for_it_only_once(database_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    wait_for_removals()  # Otherwise the spy could also see the connection that drops the previous test's database.
    spy = Mock(wraps=pymysql.connect)
    monkeypatch.setattr(pymysql, "connect", spy)
    engine = create_own_engine(database_url)
    assert [first_row(engine, CIPHER)[1] for _ in range(3)] == ["", "", ""]
    assert ["ssl" in call.kwargs for call in spy.call_args_list] == [True, False, False, False]


@pytest.mark.parametrize("database_name", ["mariadb"], indirect=True)
def test_mysql_drivers_refuse_a_server_without_tls(database_url: str) -> None:
    if get_version("mariadb") != "10.11":
        pytest.skip("MariaDB 11 generates a certificate")
    with pytest.raises(exc.OperationalError, match="SSL is required"):
        first_row(create_own_engine(f"{database_url}?ssl=true"))
    with pytest.raises(exc.OperationalError, match="SSL is required"):
        first_row_as_async_consumer(with_driver(database_url, "aiomysql", "ssl_check_hostname=false"))
    with pytest.raises((exc.OperationalError, ssl.SSLError, ConnectionError)):
        first_row_as_async_consumer(with_driver(database_url, "asyncmy", "ssl_check_hostname=false"))


@pytest.mark.parametrize("database_name", ["mariadb"], indirect=True)
def test_mysqlclient_refuses_a_server_without_tls(
    database_url: str, mysqldb: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    if get_version("mariadb") != "10.11":
        pytest.skip("MariaDB 11 generates a certificate")

    # Debian packages only version 1. With the same client library, version 2 accepts `ssl_mode` and ignores REQUIRED.
    connect = mysqldb.connect
    monkeypatch.setattr(mysqldb, "version_info", (2, 2, 7, "final", 0))
    monkeypatch.setattr(mysqldb, "connect", lambda ssl_mode=None, **arguments: connect(**arguments))

    with pytest.raises(exc.OperationalError, match="SSL is required"):
        first_row(create_own_engine(with_driver(database_url, "mysqldb", "ssl_mode=REQUIRED")))
    assert first_row(create_own_engine(with_driver(database_url, "mysqldb", "ssl_mode=PREFERRED")))


@pytest.mark.parametrize(
    "arguments",
    [{"ssl": {"ssl-ca": "ca.pem"}}, {"ssl_disabled": True, "ssl_ca": "ca.pem"}, {"ssl": {"key": "client.key"}}],
)
def test_mysql_options_that_would_be_ignored_are_refused(mysql_url: str, arguments: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="TLS"):
        first_row(create_own_engine(create_engine(mysql_url, connect_args=arguments)))


def test_debezium_gets_the_tls_of_mysql_and_kafka_or_is_refused(mysql_with_tls: str, certificates: Path) -> None:
    encrypting = create_engine(mysql_with_tls, connect_args={"ssl": {"check_hostname": False}})
    settings = settings_for(encrypting, "kafka://host?security.protocol=SSL")
    assert settings["database.ssl.mode"] == "required"
    assert settings["schema.history.internal.producer.security.protocol"] == "SSL"
    assert settings_for(encrypting, with_options("kafka://host", {"config": {"security.protocol": "SSL"}})) == settings

    verifying = create_engine(mysql_with_tls, connect_args={"ssl_ca": f"{certificates}/ca.pem"})
    with pytest.raises(ConfigError, match="cannot be translated"):
        settings_for(verifying)
    assert settings_for(verifying, **{"database.ssl.mode": "verify_ca"})["database.ssl.mode"] == "verify_ca"
    with pytest.raises(ConfigError, match=r"ssl\.ca\.location"):
        settings_for(encrypting, "kafka://host?security.protocol=SSL&ssl.ca.location=ca.pem")
