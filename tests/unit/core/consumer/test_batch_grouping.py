"""How a batch is split into groups of one event type each."""

from hypothesis import given
from hypothesis import strategies as st

from pillarbox.core.consumer.transactions.inbox_transaction import group_by_type

Item = tuple[str, str | None, int]


def make_groups(items: list[Item]) -> list[list[Item]]:
    return group_by_type(items, type_of=lambda item: item[0], key_of=lambda item: item[1])


@given(st.lists(st.tuples(st.sampled_from("XYZ"), st.sampled_from(["a", "b", "c", None])), max_size=30))
def test_groups_have_one_type_contain_every_item_and_keep_key_order(pairs: list[tuple[str, str | None]]) -> None:
    items: list[Item] = [(kind, key, number) for number, (kind, key) in enumerate(pairs)]
    groups = make_groups(items)
    assert all(len({kind for kind, _, _ in group}) == 1 for group in groups)
    flat = [item for group in groups for item in group]
    assert sorted(flat, key=lambda item: item[2]) == items
    for key in "abc":
        numbers = [number for _, item_key, number in flat if item_key == key]
        assert numbers == sorted(numbers)


def test_without_keys_there_is_one_group_per_type() -> None:
    items: list[Item] = [("XY"[n % 2], None, n) for n in range(10)]
    assert [group[0][0] for group in make_groups(items)] == ["X", "Y"]
