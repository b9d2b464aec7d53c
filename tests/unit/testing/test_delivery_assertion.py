"""The assertion on which the ordering tests rely reports loss and disorder separately."""

import pytest

from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import Arrived, messages
from pillarbox_lab.conformance.publisher_order import assert_delivered_in_order

MESSAGES = messages(Topic("orders"), 5, keys=2)  # even indexes share one key, odd indexes the other
SENT = MESSAGES[:4]


def arrivals(*indexes: int) -> list[Arrived]:
    return [Arrived({"id": MESSAGES[index].event_id}, b"", MESSAGES[index].key) for index in indexes]


def test_duplicates_and_interleaved_keys_are_accepted() -> None:
    assert_delivered_in_order(SENT, arrivals(1, 0, 3, 2, 0, 1))


@pytest.mark.parametrize(
    ("indexes", "report"),
    [
        ((0, 1), "2 missing, 0 unexpected, 0 out of order"),
        ((2, 1, 0, 3, 2), "0 missing, 0 unexpected, 1 out of order"),
        ((0, 1, 2, 3, 4), "0 missing, 1 unexpected, 0 out of order"),
    ],
)
def test_each_kind_of_problem_is_counted_separately(indexes: tuple[int, ...], report: str) -> None:
    with pytest.raises(AssertionError, match=report):
        assert_delivered_in_order(SENT, arrivals(*indexes))
