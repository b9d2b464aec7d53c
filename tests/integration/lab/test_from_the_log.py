"""S6 and S6d: the log reader and Debezium, through the windows."""

import pytest

from pillarbox_lab.matrix.run import run_lab
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import NotRun, Outcome
from services.connect import Connect
from services.place import Place
from tests.integration.lab.test_real_servers import as_expected
from tests.own_postgres import own_postgres
from tests.servers import read_settings


def test_what_a_dead_application_has_committed_is_sent_from_the_log(mysql_url: str) -> None:
    (cell,) = run_lab(LabOptions(mysql_url, windows=("W2",), strategies=("S6",), rounds=2)).cells

    assert cell.count(Outcome.NOTHING) == 2, cell.error
    assert [one.broker for one in cell.verdicts] == [True, True]


def test_events_whose_kafka_acknowledgements_are_lost_are_sent_again(mysql_url: str, kafka_url: str) -> None:
    """Without ``--kafka-via`` there is no proxy, so the relay's own process has to discard the acknowledgements."""
    done = run_lab(LabOptions(mysql_url, kafka_url, windows=("W3",), strategies=("S5", "S6"), rounds=2))

    as_expected(done)
    assert [cell.count(Outcome.DUPLICATE) for cell in done.cells] == [2, 2]


@pytest.mark.long
def test_a_server_without_a_logical_log_is_a_reason_and_no_trouble() -> None:
    with own_postgres() as server:
        (cell,) = run_lab(LabOptions(server.url, windows=("W2",), strategies=("S6",))).cells
    assert isinstance(cell.plan, NotRun)
    assert "wal_level" in cell.plan.reason


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_neither_leaves_a_ghost_or_a_loss_in_any_window(database_url: str, kafka_url: str) -> None:
    more = {"kafka_via": read_settings()["PILLARBOX_TEST_KAFKA_VIA"], "debezium": Connect(Place.of_checkout()).home()}

    done = run_lab(LabOptions(database_url, kafka_url, strategies=("S6", "S6d"), rounds=6, **more))

    as_expected(done)
    assert sum(one.ran for one in done.cells) == 14
