"""The names that the lab reserves, and the journals that record them."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from pillarbox.errors import DatabaseUnavailableError
from pillarbox_lab.sandboxes.reservations import (
    PREFIX,
    abandoned_reservations,
    delete_journal,
    journal_folder,
    locally_reserved_names,
    reserve_name,
    reserved_base_name,
)


@pytest.fixture(autouse=True)
def state_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def test_active_reservation_is_not_abandoned_and_its_journal_is_deleted_on_exit() -> None:
    with reserve_name("kafka", "W1-S1") as reservation:
        assert reservation.name.startswith(PREFIX)
        assert locally_reserved_names() == {reservation.name}
        with abandoned_reservations("kafka") as abandoned:
            assert abandoned == ()
    assert list(journal_folder().iterdir()) == []


def test_reservations_of_a_killed_process_are_found_by_kind() -> None:
    program = (
        "import os\nfrom pillarbox_lab.sandboxes.reservations import reserve_name\n"
        "with reserve_name('kafka', 'W1-S1') as reserved, reserve_name('folder', 'W1-S1'):\n"
        "    print(reserved.name, flush=True)\n    os.kill(os.getpid(), 9)\n"
    )
    killed = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30)
    assert abs(killed.returncode) == 9  # Windows reports a positive number.
    with abandoned_reservations("kafka") as abandoned:
        assert [(reservation.name, reservation.cell) for reservation in abandoned] == [(killed.stdout.strip(), "W1-S1")]
        with abandoned_reservations("kafka") as again:
            assert again == (), "the first caller holds the lock"
        delete_journal(abandoned[0].name)
    with abandoned_reservations("kafka") as abandoned:
        assert abandoned == ()
    assert len(locally_reserved_names()) == 1, "the folder's journal must remain"


def test_journal_is_kept_after_an_error() -> None:
    with pytest.raises(ZeroDivisionError), reserve_name("database", "W1-S1"):
        raise ZeroDivisionError
    with abandoned_reservations("database") as abandoned:
        assert len(abandoned) == 1


def test_failed_cleanup_keeps_the_result_and_the_journal(caplog: pytest.LogCaptureFixture) -> None:
    def run() -> str:
        with reserve_name("database", "W1-S1") as reservation:
            try:
                return "result"
            finally:
                with reservation.cleanup():
                    raise DatabaseUnavailableError("Lost connection to MySQL server during query.")

    assert run() == "result"
    assert "Lost connection" in caplog.text
    with abandoned_reservations("database") as abandoned:
        assert len(abandoned) == 1


def test_invalid_journal_is_ignored() -> None:
    journal_folder().mkdir(parents=True)
    (journal_folder() / f"{PREFIX}0123456789ab.json").write_text('{"kind": "kafka"')
    (journal_folder() / f"{PREFIX}0123456789ac.json").write_text(
        '{"kind": "kafka", "name": "orders", "cell": "", "folder": "/"}'
    )
    with abandoned_reservations("kafka") as abandoned:
        assert abandoned == ()


def test_journal_older_than_30_days_is_deleted() -> None:
    with pytest.raises(ZeroDivisionError), reserve_name("database", "W1-S1") as reservation:
        raise ZeroDivisionError
    long_ago = time.time() - 31 * 86_400
    os.utime(journal_folder() / f"{reservation.name}.json", (long_ago, long_ago))
    with abandoned_reservations("kafka") as abandoned:
        assert abandoned == ()
    assert locally_reserved_names() == frozenset()


def test_unwritable_journal_folder_only_causes_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    with reserve_name("kafka", "W1-S1") as reservation:
        assert reservation.name
    assert "delete its leftovers from the servers manually" in caplog.text


@pytest.mark.parametrize(
    ("name", "base"),
    [
        (f"{PREFIX}0123456789ab", f"{PREFIX}0123456789ab"),
        (f"{PREFIX}0123456789ab_shop", f"{PREFIX}0123456789ab"),
        (f"{PREFIX}0123456789ab.C2.dead", f"{PREFIX}0123456789ab"),
        (f"{PREFIX}0123456789abc", None),
        (f"{PREFIX}orders", None),
        ("orders", None),
    ],
)
def test_reserved_name_is_extracted_from_a_derived_name(name: str, base: str | None) -> None:
    assert reserved_base_name(name) == base
