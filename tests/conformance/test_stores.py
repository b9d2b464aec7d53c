"""Runs the store conformance suite against the in-memory store and every database."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta

import pytest

from pillarbox.core.relay.store import Delivery, DeliveryKey, OrderingKey
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from services.access import DATABASES, fresh_database
from tests.support.fake_clock import FakeClock
from tests.support.memory_store.outbox import MemoryOutbox, MemoryTransaction, ReadyRow
from tests.support.memory_store.store import MemoryStore
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.plugins.services_fixtures import require_server
from tests.support.store.conformance import StoreConformance
from tests.support.store.harness import StoreCapabilities, StoredReceipt


class InMemory:
    """Implements `StoreUnderTest` for the in-memory store, which is the reference implementation."""

    capabilities = StoreCapabilities(can_fail_receipts=False)

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.outbox = MemoryOutbox(self.clock)
        self.tables = self.outbox.tables

    def store(self, relay_id: str, *, lease: float = 60.0) -> MemoryStore:
        return MemoryStore(self.outbox, relay_id=relay_id, lease=lease)

    def add(self, messages: Sequence[Message], more: Sequence[Destination] = ()) -> list[int]:
        return self.outbox.add(messages, more)

    def schedule(self, message: Message, seconds: float) -> int:
        return self.outbox.add([message], available_in=seconds)[0]

    def begin(self) -> MemoryTransaction:
        return self.outbox.begin()

    def states(self) -> dict[tuple[int, int], str]:
        return self.outbox.states()

    def receipts(self) -> dict[tuple[int, int], StoredReceipt]:
        return {key: StoredReceipt(*receipt) for key, receipt in self.outbox.receipts().items()}

    def parked(self) -> dict[tuple[int, int], tuple[str, int, str]]:
        return self.outbox.parked()

    def advance_time(self, seconds: float) -> None:
        self.clock.advance(seconds)

    def delete_event_row(self, number: int) -> None:
        self.outbox.delete_event_row(number)

    def delete_ready_row(self, key: DeliveryKey) -> None:
        del self.tables.ready[key]

    def restore_ready_row(self, delivery: Delivery) -> None:
        self.tables.ready[delivery.key] = ReadyRow(delivery.key_hash)

    def edit_partition(self, number: int, **columns: int) -> None:
        for name, value in columns.items():
            setattr(self.tables.partitions[number], name, value)

    def set_lease_duration(self, number: int, seconds: float) -> None:
        self.tables.partitions[number].leased_until = self.clock.now() + timedelta(seconds=seconds)

    def delete_partition_rows(self) -> None:
        self.tables.partitions.clear()

    def set_mode(self, ordering_key: OrderingKey, mode: str) -> None:
        self.tables.holds[ordering_key].mode, self.tables.holds[ordering_key].due_at = mode, None  # type: ignore[assignment]

    @contextmanager
    def broken_receipts(self) -> Iterator[None]:
        raise DatabaseUnavailableError("not supported by the in-memory store")
        yield

    @contextmanager
    def acquiring(self, relay_id: str, numbers: Sequence[int]) -> Iterator[list[int]]:
        raise DatabaseUnavailableError("not supported by the in-memory store")
        yield


class TestMemoryStore(StoreConformance):
    @pytest.fixture
    def under_test(self) -> InMemory:
        return InMemory()


class TestSqliteStore(StoreConformance):
    @pytest.fixture(scope="class")
    @classmethod
    def shared(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlOutbox]:
        outbox = SqlOutbox(f"sqlite:///{tmp_path_factory.mktemp('store') / 'outbox.db'}")
        yield outbox
        outbox.close()

    @pytest.fixture
    def under_test(self, shared: SqlOutbox) -> SqlOutbox:
        shared.empty()
        return shared


@pytest.mark.services
class TestServerStore(StoreConformance):
    """The tests share one database per server, which is emptied before each test."""

    @pytest.fixture(scope="class", params=DATABASES)
    @classmethod
    def shared(cls, request: pytest.FixtureRequest) -> Iterator[SqlOutbox]:
        with fresh_database(require_server(request, request.param).url) as url:
            outbox = SqlOutbox(url)
            yield outbox
            outbox.close()

    @pytest.fixture
    def under_test(self, shared: SqlOutbox) -> SqlOutbox:
        shared.empty()
        return shared
