"""``assert_exactly_once_effect`` on SQLite, with every supported way to specify the rows and the event IDs."""

import re
import threading
from collections.abc import Iterator
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from sqlalchemy import Column, Engine, Integer, LargeBinary, MetaData, String, Table, create_engine, insert, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from pillarbox.errors import SessionTypeError
from pillarbox.testing import assert_exactly_once_effect


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payment"
    id: Mapped[int] = mapped_column(primary_key=True)
    event_id: Mapped[UUID]


payment = Base.metadata.tables["payment"]
other = Table(
    "other", MetaData(), Column("id", Integer, primary_key=True), Column("ref", String(36)), Column("raw", LargeBinary)
)


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    # With a file, each thread has its own connection, so a reader's rollback cannot undo a writer's transaction.
    engine = create_engine(f"sqlite:///{tmp_path}/payments.db")
    Base.metadata.create_all(engine)
    other.create(engine)
    yield engine
    engine.dispose()


def pay(engine: Engine, *event_ids: UUID) -> None:
    with engine.begin() as connection:
        connection.execute(insert(payment), [{"event_id": event_id} for event_id in event_ids])


def test_any_table_column_or_query_and_any_id_format_is_accepted(engine: Engine) -> None:
    ids = [uuid4(), uuid4()]
    pay(engine, *ids)
    texts = [str(event_id) for event_id in ids]
    with engine.begin() as connection:
        connection.execute(insert(other), [{"ref": event_id.hex.upper(), "raw": event_id.bytes} for event_id in ids])
    effect_sources = (
        payment,
        Payment,
        payment.c.event_id,
        Payment.event_id,
        select(Payment.event_id),
        other.c.ref,
        other.c.raw,
    )
    for effects in effect_sources:
        assert_exactly_once_effect(engine, effects, ids)
        assert_exactly_once_effect(engine, effects, texts)
    with engine.connect() as connection, Session(engine) as session:
        assert_exactly_once_effect(connection, payment, ids)
        assert_exactly_once_effect(session, payment, ids)


def test_missing_duplicated_and_unexpected_effects_are_listed(engine: Engine) -> None:
    fine, missing, duplicated, unexpected = (uuid4() for _ in range(4))
    pay(engine, fine, duplicated, duplicated, duplicated, unexpected)
    with pytest.raises(AssertionError) as failed:
        assert_exactly_once_effect(engine, payment, [fine, missing, duplicated])
    assert str(failed.value).splitlines() == [
        "1 of 3 events had their effect exactly once.",
        f"  missing (1): {missing}",
        f"  duplicated (1): {duplicated} (3 times)",
        f"  unexpected (1): {unexpected} (1 times)",
    ]


def test_a_long_list_is_truncated(engine: Engine) -> None:
    with pytest.raises(AssertionError, match=re.escape("missing (30): ")) as failed:
        assert_exactly_once_effect(engine, payment, [uuid4() for _ in range(30)])
    assert str(failed.value).endswith(", and 20 more")


def test_the_assertion_waits_for_a_late_effect(engine: Engine) -> None:
    event_id = uuid4()
    timer = threading.Timer(0.1, pay, (engine, event_id))
    timer.start()
    assert_exactly_once_effect(engine, payment, [event_id], within=10)
    timer.join()


def test_a_duplicated_effect_fails_without_waiting(engine: Engine) -> None:
    event_id = uuid4()
    pay(engine, event_id, event_id)
    with pytest.raises(AssertionError, match="duplicated"):
        assert_exactly_once_effect(engine, payment, [event_id, uuid4()], within=60)


def test_no_effect_is_allowed_when_no_event_is_expected(engine: Engine) -> None:
    assert_exactly_once_effect(engine, payment, [])
    pay(engine, uuid4())
    with pytest.raises(AssertionError, match="unexpected"):
        assert_exactly_once_effect(engine, payment, [])


def test_an_argument_that_is_not_a_database_is_refused() -> None:
    with pytest.raises(SessionTypeError, match="str"):
        assert_exactly_once_effect("sqlite://", payment, [])  # type: ignore[arg-type]
