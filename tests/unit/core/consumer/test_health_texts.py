"""A consumer's problems quote no event, because `/ready` and `/health` show them without a login."""

from datetime import UTC, datetime

from sqlalchemy.exc import IntegrityError

from pillarbox.core.consumer.reporting.error_reporting import describe_database_error
from pillarbox.core.consumer.state.monitoring import LoopState, evaluate_health

KEY = "ann@example.org"


def test_an_error_makes_a_consumer_unready_but_its_message_is_not_among_the_problems() -> None:
    error = f"IntegrityError: (1062, \"Duplicate entry '{KEY}' for key 'PRIMARY'\")"

    health = evaluate_health(LoopState(0.1, [error]), datetime.now(UTC), running=True, paused=False)

    assert not health.ready
    assert health.errors == (error,)
    assert KEY not in str((health.problems, health.details))


def test_a_database_error_is_reported_without_the_row_that_postgresql_quotes() -> None:
    from_server = Exception(f'new row violates check constraint "short_key"\nDETAIL:  Failing row contains ({KEY}).')

    text = describe_database_error(IntegrityError("INSERT", {"key": KEY}, from_server))

    assert "short_key" in text
    assert KEY not in text
