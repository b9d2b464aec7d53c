"""Driver errors are classified by their codes and translated without revealing passwords."""

import sqlite3

import psycopg
import pymysql
import pytest
from sqlalchemy import exc

from pillarbox.db.error_translation import translate_error
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import (
    AccessDeniedError,
    DatabaseBusyError,
    DatabaseUnavailableError,
    InvalidUrlError,
    MissingDependencyError,
    PillarboxError,
    SchemaMismatchError,
    StatementRejectedError,
    TablesMissingError,
)

URL = "mysql+pymysql://app:s3cret@db.example:3306/shop"


def mysql(code: int, message: str = "server message") -> Exception:
    return pymysql.OperationalError(code, message)


def postgres(state: str) -> Exception:
    return psycopg.errors.lookup(state)("server message")


def sqlite(code: int, text: str = "library message") -> Exception:
    error = sqlite3.OperationalError(text)
    error.sqlite_errorcode = code  # type: ignore[attr-defined]
    return error


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (mysql(1213), ErrorKind.LOCK_CONFLICT),
        (mysql(1180, "Got error 149 - 'Lock deadlock; Retry transaction' during COMMIT"), ErrorKind.LOCK_CONFLICT),
        (mysql(1180, "Got error 28 - 'No space left on device' during COMMIT"), ErrorKind.UNAVAILABLE),
        (mysql(1205), ErrorKind.LOCK_CONFLICT),
        (postgres("40001"), ErrorKind.LOCK_CONFLICT),
        (postgres("40P01"), ErrorKind.LOCK_CONFLICT),
        (postgres("55P03"), ErrorKind.LOCK_CONFLICT),
        (sqlite(5), ErrorKind.LOCK_CONFLICT),
        (sqlite(517), ErrorKind.LOCK_CONFLICT),  # SQLITE_BUSY_SNAPSHOT
        (sqlite(6), ErrorKind.LOCK_CONFLICT),
        (mysql(2013), ErrorKind.UNAVAILABLE),
        (mysql(1040), ErrorKind.UNAVAILABLE),
        (mysql(1114), ErrorKind.UNAVAILABLE),  # the disk is full
        (mysql(1226), ErrorKind.UNAVAILABLE),  # the account's connection limit
        (mysql(9001), ErrorKind.UNAVAILABLE),  # ProxySQL found no server in time
        (postgres("57P01"), ErrorKind.UNAVAILABLE),
        (postgres("53100"), ErrorKind.UNAVAILABLE),  # the disk is full
        (postgres("57014"), ErrorKind.UNAVAILABLE),  # statement timeout
        (sqlite(13), ErrorKind.UNAVAILABLE),  # the disk is full
        (mysql(1290), ErrorKind.READ_ONLY),
        (postgres("25006"), ErrorKind.READ_ONLY),
        (mysql(1045), ErrorKind.ACCESS_DENIED),
        (mysql(1524), ErrorKind.ACCESS_DENIED),  # the authentication plugin is not loaded
        (postgres("28P01"), ErrorKind.ACCESS_DENIED),
        (postgres("42501"), ErrorKind.ACCESS_DENIED),
        (mysql(1049), ErrorKind.NO_DATABASE),
        (postgres("3D000"), ErrorKind.NO_DATABASE),
        (mysql(1146), ErrorKind.NO_TABLE),
        (postgres("42P01"), ErrorKind.NO_TABLE),
        (sqlite(1, "no such table: pillarbox_meta"), ErrorKind.NO_TABLE),
        (mysql(1054), ErrorKind.NO_COLUMN),
        (postgres("42703"), ErrorKind.NO_COLUMN),
        (sqlite(1, "table pillarbox_ready has no column named key_hash"), ErrorKind.NO_COLUMN),
        (mysql(1665), ErrorKind.SERVER_SETTING),
        (mysql(1064), ErrorKind.UNKNOWN),
        (postgres("22P02"), ErrorKind.UNKNOWN),
        (sqlite(1, 'near "SELEC": syntax error'), ErrorKind.UNKNOWN),
        (psycopg.OperationalError("connection refused"), ErrorKind.UNAVAILABLE),
        (psycopg.OperationalError('FATAL:  password authentication failed for user "app"'), ErrorKind.ACCESS_DENIED),
        (psycopg.OperationalError('FATAL:  database "shop" does not exist'), ErrorKind.NO_DATABASE),
        (psycopg.OperationalError('FATAL:  role "app" does not exist'), ErrorKind.ACCESS_DENIED),
        (exc.TimeoutError("QueuePool limit reached"), ErrorKind.UNAVAILABLE),
        (ConnectionResetError(), ErrorKind.UNAVAILABLE),
        (ValueError("something else"), ErrorKind.UNKNOWN),
    ],
    ids=repr,
)
def test_driver_errors_are_classified_by_code(error: Exception, kind: ErrorKind) -> None:
    assert classify_error(error) is kind
    wrapped = exc.OperationalError("SELECT 1", None, error)
    assert isinstance(error, exc.TimeoutError) or classify_error(wrapped) is kind


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (mysql(1213), DatabaseBusyError),
        (mysql(2003), DatabaseUnavailableError),
        (mysql(1290), DatabaseUnavailableError),
        (mysql(1045), AccessDeniedError),
        (mysql(1049), TablesMissingError),
        (mysql(1146), TablesMissingError),
        (mysql(1054), SchemaMismatchError),
        (mysql(1665), StatementRejectedError),
        (exc.NoSuchModuleError("no plugin"), InvalidUrlError),
        (ModuleNotFoundError("No module named 'pymysql'", name="pymysql"), MissingDependencyError),
        (RuntimeError("'cryptography' package is required for sha256_password"), MissingDependencyError),
    ],
    ids=repr,
)
def test_a_translated_error_has_a_fix_and_no_password(error: Exception, kind: type[PillarboxError]) -> None:
    translated = translate_error(error, URL)
    assert type(translated) is kind
    assert translated.fix
    assert "s3cret" not in str(translated)
    assert "db.example" in str(translated)


@pytest.mark.parametrize(("module", "package"), [("MySQLdb", "mysqlclient"), ("psycopg2", "psycopg2-binary")])
def test_the_fix_for_a_missing_driver_names_its_package(module: str, package: str) -> None:
    error = ModuleNotFoundError(f"No module named {module!r}", name=module)
    assert translate_error(error, URL).fix == f"pip install {package}"


def test_a_pillarbox_error_is_returned_unchanged() -> None:
    error = TablesMissingError("no tables")
    assert translate_error(error, URL) is error


@pytest.mark.parametrize(
    "url",
    [
        URL,
        "mysql+pymysql://app:s3cret@db.example/shop?ssl_key_password=s3cret",
        "postgresql://db.example/shop?user=app&password=s3cret",
        "mysql://app:s3cret@db.example:port/shop",
    ],
)
def test_a_url_is_shown_without_its_secrets(url: str) -> None:
    assert "s3cret" not in mask_database_url(url)
    assert "db.example" in mask_database_url(url)


def test_a_password_in_a_drivers_message_is_masked() -> None:
    error = pymysql.OperationalError(2003, "could not connect with s3cret")
    assert "s3cret" not in str(translate_error(error, URL))
