"""Runs parts of the matrix on real databases and brokers, with real process kills and broken connections."""

import pytest

from pillarbox_lab.kafka.proxies import KafkaProxies
from pillarbox_lab.matrix.run import run_lab
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import CellKey, CellResult, FaultResult
from pillarbox_lab.proxy import FaultProxy
from services.access import read_settings
from services.connect import Connect
from services.layout import Layout
from tests.support.lab.outcomes import assert_expected_outcomes
from tests.support.servers.kafka_broker import kafka_broker

pytestmark = pytest.mark.timeout(200)


def run_cells(database: str, broker: str, *cells: str, rounds: int = 2) -> dict[str, CellResult]:
    """Run every combination of the windows and strategies named in ``cells``, and return the results by name."""
    windows, strategies = zip(*(cell.split("-", 1) for cell in cells), strict=True)
    run = run_lab(
        LabOptions(database, broker, windows=tuple(set(windows)), strategies=tuple(set(strategies)), rounds=rounds)
    )
    assert_expected_outcomes(run)
    return {str(cell.key): cell for cell in run.cells}


def test_mysql_and_kafka_lose_events_after_commit_except_with_the_outbox(mysql_url: str, kafka_url: str) -> None:
    cells = run_cells(mysql_url, kafka_url, "W2-S2", "B4-S4", "W2-S5")
    assert cells["W2-S2"].count(FaultResult.LOSS) == 2
    assert cells["W2-S4"].count(FaultResult.LOSS) == 2
    assert cells["B4-S4"].count(FaultResult.LOSS) == 2
    assert cells["W2-S5"].count(FaultResult.NOTHING) == 2
    assert cells["W2-S2"].before["replication_factor"] == 3
    assert cells["W2-S2"].settings["sender.idempotence"] is True


def test_lost_responses_on_postgresql_and_rabbitmq(postgres_url: str, rabbitmq_url: str) -> None:
    cells = run_cells(postgres_url, rabbitmq_url, "W3-S5", "B2-S2")
    assert cells["W3-S5"].count(FaultResult.DUPLICATE) > 0
    assert cells["W3-S5"].settings["fault_server"] == "broker"
    assert cells["B2-S2"].count(FaultResult.LOSS) == 2
    assert cells["B2-S5"].count(FaultResult.NOTHING) == 2


def test_only_events_that_the_broker_stored_count_as_affected(postgres_url: str, rabbitmq_url: str) -> None:
    """Without confirmations from RabbitMQ, the relay sends only the first event of each key."""
    cell = run_cells(postgres_url, rabbitmq_url, "W3-S5", rounds=40)["W3-S5"]
    assert cell.settings["affected_events"] == cell.count(FaultResult.DUPLICATE) < 40


def test_racing_rabbitmq_consumers_apply_twice_without_an_inbox(postgres_url: str, rabbitmq_url: str) -> None:
    cells = run_cells(postgres_url, rabbitmq_url, "W4r-C1", "W4r-C2")
    assert cells["W4r-C1"].count(FaultResult.APPLIED_TWICE) == 2
    assert cells["W4r-C2"].count(FaultResult.NOTHING) == 2


def test_kafka_transaction_covers_the_output_but_not_the_row_or_sms(mysql_url: str, kafka_url: str) -> None:
    cells = run_cells(mysql_url, kafka_url, "W4-C3", "W4r-C4", "W4-C5")
    for window in ("W4", "W4r"):
        assert cells[f"{window}-C3"].after["output.uncommitted_records"] == 2
        assert [verdict.applied for verdict in cells[f"{window}-C4"].verdicts] == [
            {"C4": 2, "C4.output": 1, "C4.sms": 2}
        ] * 2
        assert [verdict.applied for verdict in cells[f"{window}-C5"].verdicts] == [{"C5": 1, "C5.output": 1}] * 2
    assert any("fenced" in process_exit.cause for process_exit in cells["W4r-C3"].exits)


def test_killed_and_racing_kafka_consumers(mysql_url: str, kafka_url: str) -> None:
    cells = run_cells(mysql_url, kafka_url, "W4-C2", "W4r-C1", "W4-CA")
    assert cells["W4r-C1"].count(FaultResult.APPLIED_TWICE) == 2
    assert cells["W4r-C2"].count(FaultResult.NOTHING) == 2
    assert cells["W4-CA"].count(FaultResult.NOT_APPLIED) == 2


def test_kafka_responses_are_dropped_on_the_network(mysql_url: str) -> None:
    """The broker advertises the address of the lab's proxy, so all clients connect through it."""
    with kafka_broker() as broker:
        broker.proxy.close()  # Free the port for the lab's own proxy.
        via = f"127.0.0.1:{broker.proxy.port}=127.0.0.1:{broker.ports.plain}"
        options = LabOptions(
            mysql_url,
            f"kafka://{broker.direct}",
            windows=("W3",),
            rounds=3,
            kafka_address_map=via,
        )
        run = run_lab(options)
    assert_expected_outcomes(run)
    cells = {cell.key.strategy: cell for cell in run.cells if cell.ran}
    assert set(cells) == {"S1", "S2", "S3", "S4", "S5"}
    assert cells["S1"].settings["fault"] == "LoseResponse"
    assert cells["S1"].count(FaultResult.GHOST) == 3


@pytest.mark.parametrize(
    ("window", "strategy", "outcome"),
    [("W3", "S1", FaultResult.GHOST), ("W3", "S4", FaultResult.NOTHING), ("B2", "S2", FaultResult.LOSS)],
)
def test_slow_request_reaches_the_server_although_another_response_is_dropped_first(
    mysql_url: str, kafka_url: str, monkeypatch: pytest.MonkeyPatch, window: str, strategy: str, outcome: FaultResult
) -> None:
    drop_responses = FaultProxy.drop_responses

    def drop_and_delay(link: FaultProxy | KafkaProxies) -> None:
        for proxy in link.proxies if isinstance(link, KafkaProxies) else [link]:
            drop_responses(proxy)
            proxy.delay(0.3)
            proxy.lost += 1  # as if the server had answered a background request, such as one for metadata

    monkeypatch.setattr(FaultProxy, "drop_responses", drop_and_delay)
    monkeypatch.setattr(KafkaProxies, "drop_responses", drop_and_delay)
    via = read_settings()["PILLARBOX_TEST_KAFKA_VIA"]
    run = run_lab(
        LabOptions(mysql_url, kafka_url, windows=(window,), strategies=(strategy,), rounds=2, kafka_address_map=via)
    )
    assert_expected_outcomes(run)
    assert [cell.count(outcome) for cell in run.cells] == [2]


@pytest.mark.timeout(1_800)
def test_full_matrix_on_mysql_and_kafka_with_debezium_and_rocketmq(
    mysql_url: str, kafka_url: str, rocketmq_url: str
) -> None:
    via, debezium = read_settings()["PILLARBOX_TEST_KAFKA_VIA"], Connect(Layout.of_checkout()).home()
    run = run_lab(LabOptions(mysql_url, kafka_url, kafka_address_map=via, rocketmq=rocketmq_url, debezium=debezium))
    assert_expected_outcomes(run)
    assert {cell.key.strategy for cell in run.cells if cell.ran} == {cell.key.strategy for cell in run.cells}


@pytest.mark.timeout(900)
def test_full_matrix_on_postgresql_and_rabbitmq(postgres_url: str, rabbitmq_url: str) -> None:
    run = run_lab(LabOptions(postgres_url, rabbitmq_url))
    assert_expected_outcomes(run)
    assert CellKey("W3r", "S5") in {cell.key for cell in run.cells if cell.ran}
