"""Which error texts are one group of failures."""

import base64
import random
import string
from datetime import UTC, datetime
from uuid import UUID

import pytest

from pillarbox.ops.sql.failure_groups import FailureGroup, FailureSummary, Grouper
from pillarbox.support.text.error_kinds import error_kind


def group(*errors: str) -> tuple[FailureGroup, ...]:
    grouper = Grouper()
    for error in errors:
        grouper.add(FailureSummary("id", "t", "orders", 0, 1, error, datetime.now(UTC), 0, "DEAD", "stock", None, None))
    return grouper.result().reasons


@pytest.mark.parametrize(
    ("template", "first", "second"),
    [
        ("RuntimeError: the warehouse returned a {code} for order {n}.", "410", "503"),
        ("HttpError: <HttpError {code} when requesting /v1/orders/{uuid}>", "410", "503"),
        ("RuntimeError: POST /reserve {code} upstream=10.0.0.{n}:8080 at 2027-01-08T14:{n}:07Z", "410", "503"),
        ("RuntimeError: failed with reference {code}-{uuid}", "410", "503"),
        ("RuntimeError: failed with reference {hex}-{code}", "410", "503"),
        ("RuntimeError: failed with reference {code}-{n}", "ERR-410", "ERR-503"),
        ("RuntimeError: upstream={code},trace={hex}", "410", "503"),
        ('ApiError: {{"status":{code},"id":"{uuid}"}}', "410", "503"),
        ("RuntimeError: 仓库返回{code}错误。订单{n}请求{uuid}失败", "410", "503"),
        ("RuntimeError: склад ответил {code} для заказа №{n}", "410", "503"),
        ("RuntimeError: request {urlsafe}-{code} of {base64} failed", "410", "503"),
        ("CardError: Request req_{base62}: declined with code {code}", "5", "51"),
        ("RpcError: {{grpc_status:{code}, created_time:14:{n}:07}}", "4", "14"),
        ("SMTPDataError: (550, b'{code} <{name}@example.org> rejected')", "5.1.1", "5.7.1"),
        ("OSError: <HTTPConnection object at 0x{hex}>: [Errno {code}] failed", "104", "111"),
        ("DatabaseError: {code}: failed in session {n}", "ORA-00060", "ORA-01555"),
        ("ProgrammingError: SQLSTATE {code} for the rows {rows}", "42P01", "42P07"),
        ("OperationalError: ({code}, 'failed') [SQL: SELECT 1] [parameters: ('{name}',)]", "1205", "1213"),
    ],
)
def test_a_repeated_code_is_shown_and_no_id_splits_its_group(template: str, first: str, second: str) -> None:
    chance = random.Random(1)

    def make_error(code: str, n: int) -> str:
        return template.format(
            code=code,
            n=n,
            uuid=UUID(int=chance.getrandbits(128)),
            hex=chance.randbytes(8).hex(),
            base62="".join(chance.choices(string.ascii_letters + string.digits, k=14)),
            urlsafe="xKf" + base64.urlsafe_b64encode(chance.randbytes(12)).decode() + "a",
            base64=base64.b64encode(chance.randbytes(32)).decode(),
            name="".join(chance.choices(string.ascii_lowercase, k=8)),
            rows=list(range(1_000 * n, 1_001 * n)),
        )

    (only,) = group(*(make_error(second if 40 <= n < 43 else first, n) for n in range(12, 50)))

    assert [place.values for place in only.places if not place.varies] == [{first: 35, second: 3}]


def test_a_code_that_occurs_once_is_listed() -> None:
    (only,) = group(*(f"ApiError: {503 if n == 30 else 410} for order {n}" for n in range(40)))

    assert (only.pattern, only.places) == (
        "ApiError: {1} for order {2}",
        [(1, {"410": 39, "503": 1}, False), (2, {}, True)],
    )


def test_the_place_where_a_long_error_was_cut_does_not_split_its_group() -> None:
    assert len(group(*(f"ApiError: order {10**n}: {'try again later ' * 200}"[:1_999] + "…" for n in range(9)))) == 1


@pytest.mark.parametrize(
    ("template", "first", "second"),
    [
        ("ClientError: An error occurred ({}) when calling GetObject", "NoSuchKey", "AccessDenied"),
        ("{}: order 7", "Http404", "Http410"),
        ("Http{}", 404, 410),
        ("RuntimeError: 订单1000{}", "已取消", "支付超时"),
        ("RuntimeError: 注文1000は{}", "キャンセルされました", "タイムアウトしました"),
        ('ApiError: {{"error":"{}","id":"a8f3"}}', "card_declined", "rate_limited"),
        ('IntegrityError: null value in column "{}" DETAIL: Failing row contains (ann).', "city", "country"),
        ("IntegrityError: (1062, \"Duplicate entry 'ann' for key '{}'\")", "name", "email"),
    ],
)
def test_errors_with_different_classes_or_constraints_differ(template: str, first: object, second: object) -> None:
    assert error_kind(template.format(first)) != error_kind(template.format(second))


@pytest.mark.parametrize(
    ("template", "first", "second"),
    [
        ("NoSuchOrder: order {} was not found", 410, 7),
        ("RuntimeError: HTTP 503 from https://warehouse/orders/{}", 410, 7),
        ("KeyError: {}", 410, 7),
        ("RuntimeError: 订单{}已取消", "\uff11\uff12", "\u0667"),
        ("ApiError: request {} failed", "req_a8Kf3", "req_Kfqmb"),
        ("ApiError: request {} failed", "xKfQmb", "QXKZPTMBWRAD"),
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
