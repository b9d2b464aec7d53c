"""The doctor's checks on an outbox in CDC mode."""

import pytest
from sqlalchemy import NullPool, create_engine

from tests.integration.cdc.harness import CdcHarness
from tests.integration.doctor.harness import Patient
from tests.waiting import wait_until


@pytest.mark.long
def test_doctor_checks_the_log_reader_its_backlog_and_its_ranges(harness: CdcHarness) -> None:
    patient = Patient(harness.url)
    since = patient.from_now()
    patient.order(1, 2)
    patient.has("one-transaction", "pass", **since)
    with patient.user() as (name, url):
        patient.cure(patient.has("least-rights", "fail", roles={"writer": name}))
        with create_engine(url, poolclass=NullPool).begin() as connection:
            patient.add(connection, 3)
    patient.has("backlog", "warn", slow=0.001)
    patient.has("relays", "fail")
    with harness.relay().started():
        wait_until(lambda: harness.states() == {"SENT": 3})
        for check in ("relays", "leases", "indexes", "pruning"):
            patient.has(check, "pass", within=30)
    patient.execute("UPDATE outbox_range SET sent_at = '2020-01-01 00:00:00'")
    patient.has("pruning", "warn")
    patient.engine.dispose()
