"""A process remembers which stopped groups have no offsets in our topics, within limits of time and size."""

from uuid import uuid4

import pytest

from pillarbox.brokers.kafka.stopped_groups import (
    EXPIRY_SECONDS,
    GROUPS_PER_QUERY,
    MAX_REMEMBERED_GROUPS,
    REFRESH_SECONDS,
    GroupMemory,
    Selection,
)

GROUPS = ["reader", "unrelated"]
UNRELATED_IS_UNKNOWN = Selection(with_offsets=["reader"], to_examine=["unrelated"], without_offsets=set())


def memory_at(seconds: float, cluster: str, *more_topics: str) -> GroupMemory:
    return GroupMemory(cluster, ["orders", *more_topics], lambda: seconds)


@pytest.fixture
def cluster() -> str:
    cluster = str(uuid4())
    memory = memory_at(0, cluster)
    memory.record_offsets("reader", ["orders"])
    memory.record_offsets("unrelated", [])
    return cluster


def test_a_group_without_offsets_is_examined_again_before_it_counts_as_not_checked(cluster: str) -> None:
    assert memory_at(REFRESH_SECONDS - 1, cluster).select(GROUPS) == (["reader"], [], {"unrelated"})
    assert memory_at(REFRESH_SECONDS, cluster).select(GROUPS) == (["reader"], ["unrelated"], {"unrelated"})
    assert memory_at(EXPIRY_SECONDS, cluster).select(GROUPS) == UNRELATED_IS_UNKNOWN


def test_a_result_does_not_apply_to_a_new_topic_or_another_cluster(cluster: str) -> None:
    assert memory_at(1, cluster, "payments").select(GROUPS) == UNRELATED_IS_UNKNOWN
    assert memory_at(1, f"other-{cluster}").select(GROUPS) == ([], GROUPS, set())


def test_a_group_that_has_run_is_examined_again(cluster: str) -> None:
    memory = memory_at(1, cluster)
    memory.record_running(GROUPS)
    assert memory.select(GROUPS) == UNRELATED_IS_UNKNOWN


def test_a_failure_neither_renews_a_result_nor_forgets_a_reader(cluster: str) -> None:
    memory = memory_at(EXPIRY_SECONDS, cluster)
    for group in GROUPS:
        memory.record_failure(group)
    assert memory.select(GROUPS) == UNRELATED_IS_UNKNOWN


def test_unreadable_groups_do_not_use_up_every_query(cluster: str) -> None:
    memory = memory_at(1, cluster)
    denied = [f"denied{number}" for number in range(GROUPS_PER_QUERY)]
    for group in denied:
        memory.record_failure(group)
    assert memory.select([*denied, "warehouse"]).to_examine[0] == "warehouse"


def test_the_oldest_result_is_dropped_when_the_memory_is_full(cluster: str) -> None:
    memory = memory_at(1, cluster)
    for number in range(MAX_REMEMBERED_GROUPS):
        memory.record_offsets("reader", ["orders"])
        memory.record_offsets(f"team{number}", [])
    assert memory.select(GROUPS) == UNRELATED_IS_UNKNOWN
