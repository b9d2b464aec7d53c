"""A preview describes every failure that it covers, and only a failure that still fits it is changed."""

import random
import re
import secrets
from collections import Counter
from datetime import UTC, datetime
from uuid import uuid4

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pillarbox.ops.sql.failure_groups import (
    MAX_VALUES,
    FailureGroup,
    FailureGroups,
    FailureSummary,
    Grouper,
    fits,
    hash_shown,
)
from pillarbox.support.text.error_kinds import PLACE, error_words, split_error

TEXTS = (
    "RuntimeError: the partner returned a {code} for order {order}",
    "RuntimeError: the partner refused order {order} with {code}, request {request}",
    "RuntimeError: 订单{order}已取消。状态{code}",
    "RuntimeError: 订单{order}支付超时。状态{code}",
    "RuntimeError: 注文{order}はエラー{code}で失敗しました",
    "RuntimeError: คำสั่งซื้อ{order}ล้มเหลว{code}",
    'ApiError: {{"id":{order},"status":{code},"request":"{request}"}}',
    "ApiError: {order},{code}",
    "ApiError: /orders/{order}/{code}-{request}",
)


def failure(error: str, state: str = "RETRY", event_type: str = "t") -> FailureSummary:
    return FailureSummary("id", event_type, "orders", 0, 1, error, datetime.now(UTC), 0, state, "stock", None, None)


def preview(*errors: str, state: str = "RETRY") -> FailureGroups:
    grouper = Grouper()
    for error in errors:
        grouper.add(failure(error, state))
    return grouper.result()


def describes(group: FailureGroup, error: str) -> bool:
    """Read a group as an operator does, from only its pattern and its lists of values."""
    regex = re.escape(group.pattern)
    for place in group.places:
        choices = "|".join(map(re.escape, place.values)) or "[0-9a-f-]+"
        regex = regex.replace(re.escape(f"{{{place.number}}}"), f"(?:{choices})")
    return re.fullmatch(regex, error) is not None


@pytest.mark.parametrize("seed", range(60))
def test_a_preview_shows_each_cause_and_code_although_ids_equal_codes(seed: int) -> None:
    chance = random.Random(seed)
    rare, unseen, *common = chance.sample(range(400, 430), chance.randint(3, 8))
    texts = chance.sample(TEXTS, chance.randint(1, 4))
    causes = [(chance.choice(texts), chance.choice(common)) for _ in range(chance.choice([3, 15, 400]))]
    causes.insert(chance.randrange(len(causes)), (texts[0], rare))

    def make_error(text: str, code: int) -> str:
        order = chance.choice([rare, unseen, *common, chance.randrange(400, 430), chance.randrange(10**6)])
        return text.format(code=code, order=order, request=f"7{chance.randbytes(6).hex()}")

    errors = [make_error(*cause) for cause in causes]
    groups = preview(*errors)
    shown = hash_shown(groups)

    assert len(groups.reasons) == len({text for text, _ in causes})
    for text in {text for text, _ in causes}:
        own_errors = [error for error, cause in zip(errors, causes, strict=True) if cause[0] == text]
        (group,) = [group for group in groups.reasons if group.error in own_errors]
        assert group.count == len(own_errors)
        assert all(describes(group, error) and fits(failure(error), shown) for error in own_errors)

        codes = Counter(str(code) for other, code in causes if other == text)
        position = re.findall(r"\{(code|order|request)\}", text).index("code") + 1
        listed = [place for place in group.places if place.number == position]
        assert listed == ([(position, codes, False)] if len(codes) > 1 else [])
        assert not any(fits(failure(make_error(text, unseen)), shown) for _ in range(5))

    assert all(str(code) in error_words(error) for error, (_, code) in zip(errors, causes, strict=True))


@settings(max_examples=300, deadline=None, database=None, derandomize=True)
@given(st.lists(st.sampled_from([*"a1-=,[] …订", "xKf", " [SQL: ", "Duplicate entry '", " for key ", "b" * 90])))
def test_no_part_of_an_error_is_left_out(parts: list[str]) -> None:
    kind, values = split_error("".join(parts))

    assert kind.replace(PLACE, "{}").format(*values) == "".join(parts)


@pytest.mark.parametrize(("count", "is_listed"), [(MAX_VALUES, True), (MAX_VALUES + 1, False)])
def test_a_place_lists_all_of_its_values_or_none(count: int, is_listed: bool) -> None:
    groups = preview(*(f"ApiError: code {n}" for n in [*range(count)] * 3))

    assert groups.reasons[0].places == [
        (1, dict.fromkeys(map(str, range(count)), 3) if is_listed else {}, not is_listed)
    ]
    assert fits(failure("ApiError: code 999"), hash_shown(groups)) is not is_listed


@pytest.mark.parametrize("count", [1, 3, 50])
@pytest.mark.parametrize("form", ["number", "uuid", "token", "time"])
def test_a_retry_with_a_new_request_id_or_time_fits_unless_its_code_has_changed(count: int, form: str) -> None:
    def make_error(code: int, time: str) -> str:
        values = {"number": 10**8 + secrets.randbelow(10**8), "uuid": uuid4(), "time": time}
        return f"TimeoutError: status {code}, request {values.get(form, f'xKf-a{secrets.token_hex(8)}')}"

    shown = hash_shown(preview(*(make_error(410, "14:00:07") for _ in range(count))))

    assert fits(failure(make_error(410, "14:00:31")), shown)
    assert not fits(failure(make_error(503, "14:00:31")), shown)


def test_only_a_shown_error_of_the_same_type_fits() -> None:
    shown = hash_shown(preview("OSError: code 0x80070005", "OSError: code 0x80070005", "OSError: code 0x80070002"))

    assert fits(failure("OSError: code 0x80070002"), shown)
    assert not fits(failure("OSError: code 0x80070003"), shown)
    assert not fits(failure("OSError: code 0x80070002", event_type="other"), shown)
    assert not fits(failure("OSError: code 0x80070002")._replace(destination="other"), shown)
    assert not fits(failure("OSError: refused"), shown)


def test_a_value_fits_only_in_its_own_place_and_group() -> None:
    shown = hash_shown(preview("ApiError: 410 for 503", "ApiError: 404 for 500", "OtherError: 429 for 503"))

    assert fits(failure("ApiError: 404 for 503"), shown)
    for error in ("ApiError: 503 for 503", "ApiError: 500 for 500", "ApiError: 429 for 503"):
        assert not fits(failure(error), shown), error


@pytest.mark.parametrize(
    ("values", "states", "varies"),
    [
        (["81726354", "19283746"], ["RETRY", "DEAD"], True),
        (["81726354", "19283746"], ["DEAD", "DEAD"], False),
        (["81726354", "503"], ["RETRY", "RETRY"], False),
        (["14:00:07", "503"], ["RETRY", "RETRY"], False),
        (["42P01"], ["RETRY"], False),
        (["ORA-00060"], ["RETRY"], False),
        (["100503"], ["RETRY"], False),
    ],
)
def test_any_value_fits_only_where_all_retries_have_an_id_or_a_time(
    values: list[str], states: list[str], varies: bool
) -> None:
    grouper = Grouper()
    for value, state in zip(values, states, strict=True):
        grouper.add(failure(f"ApiError: got {value}", state))

    assert fits(failure("ApiError: got 410"), hash_shown(grouper.result())) == varies
