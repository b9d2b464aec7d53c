"""The statements that every installation runs: those of `add`, the relay, the consumer and pruning."""

import sys
from datetime import UTC, datetime

import pytest
from sqlalchemy import Column, Connection, Integer, select
from sqlalchemy.orm import DeclarativeBase, Session

from pillarbox import Event, Pillarbox, Received
from services.waiting import wait_until
from tests.support.rows_read.history import KEYS
from tests.support.rows_read.scenario import BATCH, ROUNDS, WAIT_SECONDS, Scenario

BACKLOG = 15 * BATCH


class Base(DeclarativeBase):
    pass


class Product(Base):
    __tablename__ = "product"
    id = Column(Integer, primary_key=True, autoincrement=False)
    stock = Column(Integer)


class UsualRun(Scenario):
    """Works on the tables of `History.fill_week`. Each step is repeated until PostgreSQL uses its prepared plans."""

    def run(self) -> None:
        Base.metadata.create_all(self._shop.engine)
        with Session(self._shop.engine) as session, session.begin():
            session.add_all(Product(id=number, stock=0) for number in range(KEYS))

        with self._shop.engine.connect() as connection:  # Prepared plans belong to a connection.
            for keys, is_overtaken in (1, False), (10, False), (10, True), (BATCH, False):
                for number in range(ROUNDS):
                    self._change_products(connection, range(number, number + keys), is_overtaken=is_overtaken)

        started_at = datetime.now(UTC)
        with self._running_application():
            self._deliver_events()
            self._deliver_in_batches()

        self._run_command(f"reprocess exporter --since {started_at.isoformat()} --yes")
        self._run_periodic_tasks()
        self._run_command("prune --once")
        with pytest.MonkeyPatch.context() as patch:  # This also prunes the database broker's messages.
            patch.setitem(sys.modules, "full_shop", self)
            self._run_command("run --until-empty", PILLARBOX_APP="full_shop:box")
        self._run_command("prune --part inbox --keep 30d")

    def _change_products(self, connection: Connection, numbers: range, *, is_overtaken: bool) -> None:
        """The session writes at its commit, and therefore after `add`."""
        with Session(connection) as session, session.begin():
            for product in session.scalars(select(Product).where(Product.id.between(numbers[0], numbers[-1]))).all():
                product.stock += 1
            self.box.add_all(session, [Event({}, type="stock.changed", key=f"key-{n}") for n in numbers], to="stock")

            if is_overtaken:
                self._add("plain", [f"key-{numbers[0]}"], to="stock")

    def _deliver_in_batches(self) -> None:
        exporter = Pillarbox(self._shop.engine, broker="database").consumer("exporter", sources=["exports"])

        @exporter.on_batch("order.placed")
        def export(events: list[Received], session: Session) -> None:
            pass

        for start in range(0, BACKLOG, BATCH):
            self._add("plain", range(start, start + BATCH), to="exports")

        with exporter.start():
            wait_until(lambda: exporter.stats.applied >= BACKLOG, WAIT_SECONDS, what="the exporter")
