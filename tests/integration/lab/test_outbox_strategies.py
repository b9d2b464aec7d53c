"""Runs the outbox strategies in the lab: S5 (a relay) and S6 (Debezium)."""

import pytest

from pillarbox_lab.matrix.run import run_lab
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import FaultResult, NotRun
from services.access import read_settings
from services.connect import Connect
from services.layout import Layout
from services.own_postgres import own_postgres
from tests.support.lab.outcomes import assert_expected_outcomes


def test_events_whose_kafka_acknowledgements_are_lost_are_sent_again(mysql_url: str, kafka_url: str) -> None:
    """Without ``--kafka-address-map`` there is no proxy, so the relay itself has to discard the acknowledgements."""
    run = run_lab(LabOptions(mysql_url, kafka_url, windows=("W3",), strategies=("S5",), rounds=2))

    assert_expected_outcomes(run)
    assert [cell.count(FaultResult.DUPLICATE) for cell in run.cells] == [2]


def test_cell_is_skipped_with_a_reason_if_logical_replication_is_off(kafka_url: str) -> None:
    home = Connect(Layout.of_checkout()).home()
    with own_postgres() as server:
        (cell,) = run_lab(LabOptions(server.url, kafka_url, windows=("W2",), strategies=("S6",), debezium=home)).cells
    assert isinstance(cell.plan, NotRun)
    assert "wal_level" in cell.plan.reason


@pytest.mark.timeout(1800)
def test_debezium_has_no_ghost_messages_or_losses_on_postgresql(postgres_url: str, kafka_url: str) -> None:
    """The full matrix in ``test_real_servers.py`` covers MySQL."""
    options = {
        "kafka_address_map": read_settings()["PILLARBOX_TEST_KAFKA_VIA"],
        "debezium": Connect(Layout.of_checkout()).home(),
    }

    run = run_lab(LabOptions(postgres_url, kafka_url, strategies=("S6",), rounds=6, **options))

    assert_expected_outcomes(run)
    assert sum(cell.ran for cell in run.cells) == 7
