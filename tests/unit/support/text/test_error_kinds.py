"""Which error texts are one group of failures."""

import pytest

from pillarbox.support.text.error_kinds import error_kind


@pytest.mark.parametrize(
    ("template", "first", "second"),
    [
        ("RuntimeError: the warehouse answered {}", 410, 503),
        ("RuntimeError: order 7 failed with {}.", 410, 503),
        ("RuntimeError: HTTP {} from https://warehouse/orders/7", 410, 503),
        ("RuntimeError: HTTP/1.1 {}", 410, 503),
        ("RuntimeError: warehouse: {}", 410, 503),
        ("RuntimeError: not accepted ({})", 410, 503),
        ("HTTPStatusError: Client error '{} Error' for url 'https://warehouse'", 410, 404),
        ("ApiError: {{'status_code': {}}}", 410, 503),
        ("ApiError: declined, errorCode={}", 5, 51),
        ("ApiError: E{} declined", 1042, 1043),
        ("OSError: [Errno {}] failed", 104, 111),
        ("CalledProcessError: Command 'pdf' returned non-zero exit status {}.", 1, 137),
        ("ConfigError: [PB-{}] refused", "001", "004"),
        ("OperationalError: (pymysql.err.OperationalError) ({}, 'failed') [SQL: SELECT 1]", 1205, 1213),
        ("ProgrammingError: SQLSTATE {}", "42P01", "42P07"),
        ("Http{}", 404, 410),
        ('IntegrityError: null value in column "{}" DETAIL: Failing row contains (ann).', "city", "country"),
        ("IntegrityError: (1062, \"Duplicate entry 'ann' for key '{}'\")", "name", "email"),
    ],
)
def test_errors_with_different_codes_or_constraints_differ(template: str, first: object, second: object) -> None:
    assert error_kind(template.format(first)) != error_kind(template.format(second))


@pytest.mark.parametrize(
    ("template", "first", "second"),
    [
        ("NoSuchOrder: order {} was not found", 410, 7),
        ("RuntimeError: HTTP 503 from https://warehouse/orders/{}", 410, 7),
        ("KeyError: {}", 410, 7),
        ("NoSuchOrder: {}", "019b2c00-0000-7000-8000-00000000000a", "e19b2c00-0000-7000-8000-00000000000b"),
        ("too large: {} bytes", "500,100", "99"),
        ("TimeoutError: after {} s", "1.5", "30.25"),
        ("IntegrityError: NOT NULL failed [SQL: INSERT INTO t VALUES (?)] [parameters: ('{}',)]", "ann", "bob"),
        ('IntegrityError: null value in column "city" DETAIL: Failing row contains ({}, null).', "ann", "bob"),
        ('IntegrityError: violates unique constraint "name" DETAIL: Key (name)=({}) already exists.', "ann", "bob"),
        ("IntegrityError: (1062, \"Duplicate entry '{}' for key 'name'\")", "ann", "o'neil"),
        ("DataError: (1366, \"Incorrect integer value: '{}' for column 'n' at row 1\")", "ann", "bob"),
        ("DataError: invalid input syntax for type integer: \"{0}\" LINE 1: VALUES ('{0}')", "ann", "bob"),
    ],
)
def test_errors_with_different_ids_or_sql_parameters_are_the_same(template: str, first: object, second: object) -> None:
    assert error_kind(template.format(first)) == error_kind(template.format(second))
