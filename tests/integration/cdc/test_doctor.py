"""The doctor's checks on an outbox in CDC mode."""

import pytest
from sqlalchemy import NullPool, create_engine

from tests.integration.cdc.harness import CdcHarness
from tests.integration.doctor.harness import DoctorHarness
from tests.waiting import wait_until


@pytest.mark.long
def test_doctor_checks_the_log_reader_its_backlog_and_its_ranges(harness: CdcHarness) -> None:
    doctor = DoctorHarness(harness.url)
    doctor.settings["retention"] = {"by_relay": False}
    since = doctor.binlog_options()
    doctor.order(1, 2)
    doctor.assert_verdict("atomic-writes", "pass", **since)
    with doctor.user() as (name, url):
        doctor.apply_fix(doctor.assert_verdict("privileges", "fail", roles={"writer": name}))
        with create_engine(url, poolclass=NullPool).begin() as connection:
            doctor.add(connection, 3)
    doctor.assert_verdict("backlog", "warn", "3 events affected")
    doctor.assert_verdict("relays", "fail")
    with harness.relay().started():
        wait_until(lambda: harness.states() == {"SENT": 3})
        for check in ("relays", "leases", "indexes"):
            doctor.assert_verdict(check, "pass", within=30)
        doctor.assert_verdict("pruning", "unknown", "the oldest published event", within=30)
    doctor.execute("UPDATE outbox_receipt_range SET sent_at = '2020-01-01 00:00:00'")
    doctor.assert_verdict("pruning", "warn")
    doctor.engine.dispose()
