"""If only Pillarbox's own connection fails, a consumer waits where a retry can succeed, and otherwise ends."""

import pytest
from sqlalchemy import create_engine, event

from pillarbox.core.consumer.startup.own_connection import explain_failure
from pillarbox.db.outages import is_transient
from pillarbox.errors import AccessDeniedError


@pytest.mark.parametrize("has_worked", [False, True])
@pytest.mark.parametrize("error", [AccessDeniedError("Wrong password."), OSError("no token")], ids=["denied", "other"])
def test_a_consumer_waits_only_if_the_connection_has_worked_before(error: Exception, has_worked: bool) -> None:
    explained = explain_failure(error, create_engine("sqlite://"), has_worked=has_worked)
    assert is_transient(explained) is has_worked


def test_a_consumer_waits_if_a_listener_may_return_another_token() -> None:
    engine = create_engine("sqlite://")
    event.listen(engine, "do_connect", lambda *_: None)
    assert is_transient(explain_failure(AccessDeniedError("The token has expired."), engine, has_worked=False))
