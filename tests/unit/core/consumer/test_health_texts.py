"""A consumer's problems name no ordering key, because `/ready` and `/health` show them without a login."""

from sqlalchemy.exc import IntegrityError

from pillarbox.core.consumer.reporting.error_reporting import InternalErrors, describe_database_error

KEY = "ann@example.org"


def test_an_internal_error_is_reported_without_its_message() -> None:
    errors = InternalErrors("stock")
    errors.record(KeyError(KEY))
    assert errors.problem == "internal error: KeyError"


def test_a_database_error_is_reported_without_the_row_that_postgresql_quotes() -> None:
    from_server = Exception(f'new row violates check constraint "short_key"\nDETAIL:  Failing row contains ({KEY}).')

    text = describe_database_error(IntegrityError("INSERT", {"key": KEY}, from_server))

    assert "short_key" in text
    assert KEY not in text
