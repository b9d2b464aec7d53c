"""Runs strategy S7 on a real RocketMQ server, which is started for these tests only."""

from pathlib import Path

import pytest

from pillarbox_lab.errors import LabError
from pillarbox_lab.matrix.run import run_lab
from pillarbox_lab.matrix.schedule import LabOptions
from pillarbox_lab.model import FaultResult
from pillarbox_lab.sandboxes import check_name_conflicts, remove_leftovers
from pillarbox_lab.sandboxes.reservations import reserve_name
from pillarbox_lab.sandboxes.rocketmq_admin import create_topic, delete_topic, list_topics, parse_endpoints
from services.rocketmq import RocketMQ
from tests.support.lab.outcomes import assert_expected_outcomes

pytestmark = pytest.mark.timeout(900)


def test_server_listens_only_on_localhost(rocketmq: RocketMQ) -> None:
    process = Path(f"/proc/{rocketmq.parts()['rocketmq'].pid()}")
    open_files = {descriptor.resolve().name for descriptor in (process / "fd").iterdir()}
    lines = [line.split() for table in process.glob("net/tcp*") for line in table.read_text().splitlines()]
    listening = {line[1].partition(":")[0] for line in lines if line[3] == "0A" and f"socket:[{line[9]}]" in open_files}
    assert listening == {"0100007F"}


def test_half_message_survives_every_fault_except_long_downtime(postgres_url: str, rocketmq_url: str) -> None:
    run = run_lab(LabOptions(postgres_url, strategies=("S7",), rounds=3, parallel=3, rocketmq=rocketmq_url))

    assert_expected_outcomes(run)
    cells = {cell.key.window: cell for cell in run.cells if cell.ran}
    assert cells["W1"].settings["broker.server_version"].startswith("5.5.")
    for window in ("W1", "B1"):
        assert cells[window].after["half_messages"] >= 3  # The client retries a slow send.
        assert cells[window].after["records"] == 0
    for window in ("W2", "W3", "B2", "B3", "B4"):
        assert cells[window].after["check_backs"] >= 3
        assert [verdict.applied["C2"] for verdict in cells[window].verdicts] == [1, 1, 1], window
    assert cells["W3"].after["half_messages"] >= 6
    assert cells["B5"].count(FaultResult.LOSS) == cells["B5"].after["given_up"] == 3
    assert cells["B5"].after["check_backs"] == 3 * 15
    assert not [name for name in list_topics(parse_endpoints(rocketmq_url).broker) if name.startswith("pillarbox_lab_")]


def test_leftover_topic_is_removed_and_foreign_topic_is_rejected(rocketmq_url: str) -> None:
    broker = parse_endpoints(rocketmq_url).broker
    with reserve_name("rocketmq", "W2-S7") as leftover:
        create_topic(broker, leftover.name)
        leftover.cleanup_failed = True
    create_topic(broker, "pillarbox_lab_theirs")

    assert leftover.name in remove_leftovers(None, rocketmq_url)
    assert leftover.name not in list_topics(broker)
    with pytest.raises(LabError, match="pillarbox_lab_theirs"):
        check_name_conflicts(None, rocketmq_url)
    delete_topic(broker, "pillarbox_lab_theirs")
