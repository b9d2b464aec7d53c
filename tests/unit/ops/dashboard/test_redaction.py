"""A user who may not see payloads sees only the types that are known to have none."""

from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import SimpleNamespace, UnionType
from typing import Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

import pytest
from jinja2 import Environment, StrictUndefined

from pillarbox.core.inbox.sql.heartbeats import Report
from pillarbox.db.sql.deliveries import DeliveryState
from pillarbox.ops.dashboard import DashboardOptions, User
from pillarbox.ops.dashboard.cache import QueryResult
from pillarbox.ops.dashboard.redaction import PLAIN_TYPES, redact_for
from pillarbox.ops.dashboard.visible_types import VISIBLE_TYPES

PRIVATE = "Zq9private"


@dataclass
class NewRecord:
    note: str


class NewRow(NamedTuple):
    note: str


@dataclass(frozen=True)
class NewResult(QueryResult[None]):
    note: str = PRIVATE


def render(template: str, value: object, role: Literal["viewer", "operator"]) -> str:
    context = redact_for(User("ann", role), DashboardOptions(), {"value": value})
    return Environment(undefined=StrictUndefined).from_string(template).render(context)


@pytest.mark.parametrize("value", [NewRecord(PRIVATE), NewRow(PRIVATE), NewResult(), SimpleNamespace(note=PRIVATE)])
def test_the_fields_of_an_unknown_type_are_hidden(value: object) -> None:
    assert render("{{ value.note }}", value, "viewer") == "(hidden)"
    assert render("{{ value.note }}", value, "operator") == PRIVATE


@pytest.mark.parametrize(
    "value",
    [
        PRIVATE.encode(),
        KeyError(PRIVATE),
        deque([PRIVATE]),
        [NewRow(PRIVATE)],
        {NewRow(PRIVATE)},
        defaultdict(list, rows=[NewRow(PRIVATE)]),
        QueryResult(NewRow(PRIVATE)),
        Report(history=[NewRow(PRIVATE)]),
        DeliveryState._make([NewRow(PRIVATE)] * len(DeliveryState._fields)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_an_unknown_value_is_hidden_wherever_it_is(value: object) -> None:
    assert PRIVATE not in render("{{ value }}", value, "viewer")
    assert PRIVATE in render("{{ value }}", value, "operator")  # The shared original is unchanged.


def test_a_counter_stays_a_counter() -> None:
    assert render("{{ value.most_common(1) }}", Counter(a=1, b=2), "viewer") == "[('b', 2)]"


def iter_classes(annotation: Any) -> Iterator[type]:
    origin = get_origin(annotation) or annotation
    if isinstance(origin, type) and origin not in (Union, UnionType):
        yield origin
    if origin is not Literal:
        for argument in get_args(annotation):
            yield from iter_classes(argument)


def test_the_fields_of_each_visible_type_have_visible_types() -> None:
    """A new type in `Facts`, for example, must be listed. Otherwise viewers would miss a part of a page."""
    annotations = [annotation for cls in VISIBLE_TYPES for annotation in get_type_hints(cls).values()]
    used = {cls for annotation in annotations for cls in iter_classes(annotation)}

    containers = {list, tuple, set, frozenset, dict, Counter, Sequence, Mapping}
    others = used - VISIBLE_TYPES - containers - {bytes, object, Any}
    assert [cls for cls in others if not issubclass(cls, PLAIN_TYPES)] == []
