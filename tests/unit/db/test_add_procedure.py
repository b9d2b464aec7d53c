"""Which errors make ``add`` fall back from the stored procedure to two inserts."""

from pillarbox.db.add_procedure import is_unavailable

MISSING = "PROCEDURE shop.pillarbox_add does not exist"


class ConnectorError(Exception):
    """Like the errors of MariaDB Connector/Python, whose only argument is the message."""

    errno = 1305


def test_a_missing_procedure_is_recognized_wherever_the_driver_puts_the_code() -> None:
    assert is_unavailable(Exception(1305, MISSING))
    assert is_unavailable(ConnectorError(MISSING))


def test_other_errors_do_not_cause_a_fallback() -> None:
    assert not is_unavailable(Exception(1305, "PROCEDURE shop.audit does not exist"))
    assert not is_unavailable(Exception(MISSING))
    assert not is_unavailable(Exception())
