"""A prepared transaction survives a restart of the server under another name, and the watermark must wait for it."""

from pillarbox.core.relay.sql.statements import TransactionNames


def update(names: TransactionNames, server_run: int, *open_now: str) -> set[str]:
    return set(names.update(server_run, frozenset(open_now)))


def test_name_from_before_a_restart_is_listed_until_every_possible_survivor_has_ended() -> None:
    names = TransactionNames()
    assert update(names, 1, "ended", "old") == {"ended", "old"}
    assert update(names, 1, "old") == {"old"}

    assert update(names, 2, "first", "second") == {"old", "first", "second"}
    assert update(names, 2, "second", "new") == {"old", "second", "new"}
    assert update(names, 2, "new") == {"new"}


def test_name_is_listed_across_two_restarts() -> None:
    names = TransactionNames()
    update(names, 1, "first")
    update(names, 2, "second")

    assert update(names, 3, "third") == {"first", "second", "third"}
    assert update(names, 3) == set()
