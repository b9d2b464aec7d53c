"""Driver errors that SQLAlchemy does not wrap are classified too."""

import pymysql
import pytest
from sqlalchemy import create_engine

from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.errors import DatabaseUnavailableError


def test_a_connection_lost_during_setup_is_retried_once_and_reported_as_unavailable() -> None:
    """SQLAlchemy sets the isolation level directly on the driver's connection and does not wrap errors from that."""
    attempts = 0

    def attempt() -> None:
        nonlocal attempts
        attempts += 1
        raise pymysql.OperationalError(2013, "Lost connection to MySQL server during query")

    transactions = Transactions(create_engine("mysql+pymysql://u:p@127.0.0.1:1/d"), sleep=lambda seconds: None)
    with pytest.raises(DatabaseUnavailableError, match="Lost connection"):
        transactions.run_with_retries(attempt)
    assert attempts == 2


def test_a_protocol_error_counts_as_a_lost_connection() -> None:
    assert (
        classify_error(pymysql.InternalError("Packet sequence number wrong - got 1 expected 0"))
        is ErrorKind.UNAVAILABLE
    )
