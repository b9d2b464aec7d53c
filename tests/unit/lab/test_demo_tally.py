"""The demo's tally: ghosts, losses and double effects are found by event id."""

from pillarbox_lab.verdict import tally


def test_found_that_agree_are_balanced() -> None:
    found = tally(["a", "b"], 2, ["a", "b", "b"], ["a", "b"], deliveries=3)
    assert found.balanced
    assert (found.published, found.duplicates_delivered) == (2, 1)


def test_a_message_without_an_order_is_a_ghost() -> None:
    assert tally(["a"], 0, ["a", "x"], ["a", "x"], 2).ghosts == 1


def test_an_order_nobody_applied_is_a_loss() -> None:
    found = tally(["a", "b"], 0, ["a"], ["a"], 1)
    assert (found.losses, found.balanced) == (1, False)


def test_an_effect_that_happened_twice_is_counted_once_per_event() -> None:
    found = tally(["a"], 0, ["a"], ["a", "a", "a"], 3)
    assert (found.applied, found.applied_twice, found.duplicates_delivered) == (1, 1, 2)
