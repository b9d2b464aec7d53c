"""The store: relays own partitions, read them in order, and settle whole batches under a fence."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, TypeVar

from sqlalchemy import Connection, Engine, text

from pillarbox.db.dialects import dialect_of
from pillarbox.db.errors import mask_database_url
from pillarbox.db.inspection import Capabilities, check_id_allocation, check_server
from pillarbox.db.transactions import Transactions
from pillarbox.errors import ConfigError, DatabaseUnavailableError, InvalidUrlError
from pillarbox.logs import get_logger
from pillarbox.relay.journal import RelayState
from pillarbox.relay.polling import has_work, moving
from pillarbox.relay.polling import leases as ownership
from pillarbox.relay.polling import parked as holds
from pillarbox.relay.polling.broker_registry import DatabaseBrokerRegistry
from pillarbox.relay.polling.connection import Check, Database, KeptConnection, LastWords, Run
from pillarbox.relay.polling.immediate_pruning import ImmediatePruner
from pillarbox.relay.polling.journal import DatabaseJournal
from pillarbox.relay.polling.leases import Registration, Wanted, add_missing_partitions
from pillarbox.relay.polling.lost_commits import NewestRead
from pillarbox.relay.polling.mysql import MysqlStatements
from pillarbox.relay.polling.open_transactions import OpenTransactions
from pillarbox.relay.polling.parked import Place, Unheld
from pillarbox.relay.polling.postgres import PostgresStatements
from pillarbox.relay.polling.reading import RowReader
from pillarbox.relay.polling.settling import Settling
from pillarbox.relay.polling.sqlite import SqliteStatements
from pillarbox.relay.polling.statements import Renewal, Statements
from pillarbox.relay.store import (
    DeliveryKey,
    Hold,
    Lease,
    Members,
    OrderingKey,
    Partition,
    PendingWork,
    Progress,
    ReadResult,
    Settlement,
    SettleResult,
    Span,
)

__all__ = ["PollingStore"]

log = get_logger("pillarbox.db")
T = TypeVar("T")

_STATEMENTS: Final[dict[str, Callable[[], Statements]]] = {
    "mysql": MysqlStatements,
    "mariadb": MysqlStatements,
    "postgresql": PostgresStatements,
    "sqlite": SqliteStatements,
}
_MAX_RELAY_ID: Final = 64


class PollingStore:
    """A ports.Store on a database, for one relay.

    ``relay_id`` (1 to 64 printable ASCII characters) must differ between living relays. ``lease`` in seconds, judged by
    the database's clock only; every settlement renews it. ``host`` and ``version`` are shown to people.

    Nothing is opened before the first call, which also checks the tables and the isolation level: TablesMissingError
    (PB-006), SchemaMismatchError (PB-007) or ConfigError (PB-001). Two connections are kept from then on: one for ``stay``,
    which another thread may call, and one for all else. Every call may raise DatabaseUnavailableError (PB-004),
    DatabaseBusyError (PB-031) or AccessDeniedError (PB-008), and may then be repeated with the same arguments.

    >>> from pillarbox.db.engines import relay_engine
    >>> store = PollingStore(relay_engine("sqlite:///outbox.db"), relay_id="relay-1", lease=60.0)
    """

    def __init__(
        self,
        engine: Engine,
        *,
        relay_id: str,
        lease: float,
        host: str = "",
        version: str = "",
        keep_sent: bool = True,
        pause: Callable[[float], None] = time.sleep,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        if not (relay_id.isascii() and relay_id.isprintable() and 0 < len(relay_id) <= _MAX_RELAY_ID):
            raise ConfigError(f"A relay id has 1 to {_MAX_RELAY_ID} printable ASCII characters, got {relay_id!r}.")
        if not 0 < lease <= 86_400:
            raise ConfigError(f"A lease lasts more than 0 and at most 86,400 seconds, got {lease!r}.")
        self.relay_id = relay_id
        self._lease = lease
        self._engine = engine
        self._registration = Registration(relay_id, version, host)
        self._newest = NewestRead(relay_id, keep_sent=keep_sent)
        self._database = _database(engine, pause, self._check_connection, self._say_refused)
        self._renewals = _database(engine, pause)
        self.journal = DatabaseJournal(self._renewals, relay_id, self._newest, sqlite=engine.dialect.name == "sqlite")
        self.broker_registry = DatabaseBrokerRegistry(self._database, self._registration)
        self._statements = _statements(engine.dialect.name)
        self._reader = RowReader(engine.dialect.name, self._statements, relay_id)
        at_once = None if keep_sent else ImmediatePruner()
        self._settling = Settling(engine.dialect.name, self._statements, relay_id, lease, at_once)
        self._writers = OpenTransactions(monotonic)
        self._unheld = Unheld()
        self._entered = False
        self._known: tuple[Capabilities, int] | None = None
        self._locked: set[int] = set()
        self._refusals = 0  # how often in a row free partitions could not be taken

    # ports.Ownership --------------------------------------------------------------------------------------------------

    def register(self, seconds: float) -> None:
        """See ports.Ownership.enter."""
        self._look()
        self._renewals.read(_nothing)  # that no second connection is to be had shows now, not at the first renewal
        self._database.write(lambda connection: self._registration.enter(connection, seconds))
        self._entered = True
        self.journal.forget_state()

    def renew(self, seconds: float, leases: Sequence[Lease]) -> Sequence[Lease]:
        """See ports.Ownership.stay."""

        def renew(connection: Connection) -> list[Lease]:
            self._registration.renew(connection, seconds)
            return ownership.extend(connection, self.relay_id, self._lease, leases)

        def renew_at_once(connection: Connection) -> bool:
            return self._registration.renew_at_once(connection, seconds) and ownership.extend_all(
                connection, self.relay_id, self._lease, leases
            )

        # Two statements where that is all it takes: a relay that is idle asks for little.
        if self._engine.dialect.name in ("mysql", "mariadb") and self._renewals.read(renew_at_once):
            return []
        lost = self._renewals.write(renew)
        self._tell_of_loss(self._renewals, lost, "its lease was not renewed")
        return lost

    def deregister(self) -> None:
        """See ports.Ownership.leave."""
        self._entered = False
        self._database.write(self._registration.leave)

    def members(self) -> Members:
        """See ports.Ownership.members. Partitions whose rows somebody deleted are there again."""
        self._check_commits()
        found = self._database.read(ownership.members)
        _, partitions = self._look()
        if len(found.partitions) >= partitions:
            return found
        log.warning("%d of %d rows of outbox_partition are missing", partitions - len(found.partitions), partitions)
        self._database.write(add_missing_partitions)
        return self._database.read(ownership.members)

    def acquire(
        self, partition_nos: Sequence[int], on_claim: Callable[[Connection], None] | None = None
    ) -> Sequence[Partition]:
        """Claim free partitions. ``on_claim`` runs in the same transaction, and cancels the claim if it raises."""
        if not partition_nos:
            return []
        wanted = Wanted.of(partition_nos, self.relay_id, self._lease)
        self._look()
        taken = self._database.write(lambda connection: self._claim(connection, wanted, on_claim))
        self._tell_of_locks(set(partition_nos) - {one.lease.partition_no for one in taken})
        return taken

    def release(self, progress: Sequence[Progress]) -> None:
        """See ports.Ownership.release."""
        if progress:
            self._database.write(lambda connection: ownership.release(connection, self.relay_id, progress))

    # ports.Deliveries -----------------------------------------------------------------------------------------------

    def read(self, spans: Sequence[Span], limit: int, max_bytes: int, held: Collection[int]) -> ReadResult:
        """See ports.Deliveries.read."""
        return self._newest.note(self._database.read(lambda c: self._reader.read(c, spans, limit, max_bytes, held)))

    def read_parked(self, ordering_key: OrderingKey, limit: int, max_bytes: int) -> ReadResult:
        """See ports.Deliveries.read_parked."""
        return self._database.read(lambda c: self._reader.read_parked(c, ordering_key, limit, max_bytes))

    def holds(self, partition_nos: Sequence[int], *, drain_only: bool) -> Sequence[Hold]:
        """See ports.Deliveries.holds."""
        return self._database.read(
            lambda connection: holds.of_partitions(connection, partition_nos, drain_only=drain_only)
        )

    def has_work(self, spans: Sequence[Span]) -> PendingWork:
        """See ports.Deliveries.signs."""
        found, went_back = self._database.read(lambda connection: has_work.look(connection, spans, self._newest.sql))
        if went_back:
            self._check_commits()
        if self._entered and not found.relays:
            self._engine.dispose()  # both kept connections are replaced by it
            raise DatabaseUnavailableError(
                f"{mask_database_url(self._engine.url)} does not show what this relay has written: its registration is not there.",
                fix="It is read from a server that gets no more data, or was frozen itself; it connects again.",
            )
        return found

    def find_stragglers(self, spans: Sequence[Span]) -> Sequence[int]:
        """See ports.Deliveries.stragglers. Held rows whose hold is gone come due, too, some pages at a time."""
        numbers = [span.partition_no for span in spans]
        places: list[Place] = self._database.read(lambda connection: self._unheld.look(connection, numbers))
        if places:
            freed = self._database.write(lambda connection: holds.release(connection, places))
            log.warning("%d held rows had no hold any more (deleted by hand?); they are sent", freed)
        return self._database.read(lambda connection: has_work.find_stragglers(connection, spans))

    def move_due(self, leases: Sequence[Lease], limit: int) -> Mapping[int, int]:
        """See ports.Deliveries.move_due."""
        numbers = [one.partition_no for one in leases]
        if limit < 1 or not numbers or not self._database.read(lambda c: moving.any_due(c, numbers)):
            return {}
        attempts = 0

        def move(connection: Connection) -> dict[int, int]:
            nonlocal attempts
            attempts += 1
            moved = moving.move_due(connection, self._statements, self.relay_id, leases, limit)
            if attempts == 1:
                return moved
            # An earlier attempt may have been committed unheard: from where they are stored, nothing is missed.
            return {number: low + 1 for number, low in moving.low_watermarks(connection, numbers).items()} | moved

        return self._database.write(move)

    def open_transactions(self) -> frozenset[str] | None:
        """See ports.Deliveries.writers."""
        return self._writers.look(self._database, self._engine.dialect.name)

    def increment_claims(self, lease: Lease, key: DeliveryKey, parked: bool) -> int:
        """See ports.Deliveries.charge. 0 when the partition is lost or the row is gone: then it must not be sent."""
        return self._database.write(
            lambda connection: moving.charge(connection, self.relay_id, lease, key, parked=parked)
        )

    def settle(self, settlement: Settlement) -> SettleResult:
        """See ports.Deliveries.settle. May be repeated after an error: what the first call did is recognised."""
        if not settlement.progress:
            return SettleResult(0, 0)
        settled = self._settling.settle(self._database, settlement)
        if settlement.sent and not settled.lost:
            self._newest.receipt = settlement.sent[-1].key
        self._tell_of_loss(self._database, settled.lost, "its round was not settled")
        return settled

    def close(self) -> None:
        """Return the kept connections and close the engine's idle ones."""
        self._database.close()
        self._renewals.close()
        self._engine.dispose()

    # The stores in pillarbox.cdc.store share this store's connection and leases through the following members.

    @property
    def database(self) -> Database:
        """The connection of the relay's main thread."""
        return self._database

    @property
    def newest_events(self) -> NewestRead:
        """The newest events that this relay has seen. If they disappear, the database has lost commits."""
        return self._newest

    @property
    def partition_count(self) -> int:
        """The number of partitions of the outbox."""
        return self._look()[1]

    def write_progress(self, connection: Connection, progress: Sequence[Progress]) -> None:
        """Store the progress of partitions and renew their leases, in the caller's transaction."""
        self._statements.advance(connection, Renewal(self.relay_id, self._lease), progress)

    def end_leases(self) -> None:
        """End all leases of this relay without storing any progress."""
        self._database.write(lambda connection: ownership.end_leases(connection, self.relay_id))

    def set_standby(self, *, standby: bool) -> None:
        """Record whether the other relays should leave this one out when they divide the partitions."""
        self._database.write(lambda connection: self._registration.want_share(connection, wanted=not standby))

    def _look(self) -> tuple[Capabilities, int]:
        """What the server can do, and the number of partitions; asked once."""
        if self._known is None:
            self._known = Transactions(self._engine).read(_first_look)
        return self._known

    def _check_connection(self, run: Run, after_error: bool) -> None:
        """Check a new connection. It is replaced every minute, so this also finds a sequence that was altered later."""
        self._newest.check(run, after_error)
        run(check_id_allocation)

    def _check_commits(self) -> None:
        """Without a new connection, too: a pooler hides a failover, and a restore may leave the sessions alone."""
        if self._newest.check(self._database.read, False):
            raise DatabaseUnavailableError(
                f"{mask_database_url(self._engine.url)} has lost commits.",
                fix="The relay goes on; see `pillarbox status`.",
            )

    def _say_refused(self, connection: Connection, reason: str) -> None:
        self.journal.write_state(connection, RelayState("refused", reason))

    def _tell_of_locks(self, refused: set[int]) -> None:
        """What is free and was not to be had twice in a row, another transaction holds; that is said once."""
        states = self._database.read(ownership.members).partitions if refused else ()
        locked = [one.partition_no for one in states if one.free and one.partition_no in refused]
        self._refusals = self._refusals + 1 if locked else 0
        if self._refusals == 2:
            who = self._database.read(
                lambda connection: dialect_of(connection).describe_lock_holder(connection, "outbox_partition")
            )
            numbers = ", ".join(map(str, locked))
            log.warning("partitions %s are free, but locked by %s; they are waited for", numbers, who)

    def _claim(
        self, connection: Connection, wanted: Wanted, on_claim: Callable[[Connection], None] | None
    ) -> list[Partition]:
        partitions = ownership.acquire(connection, wanted, self._locked, skip_locked=self._look()[0].skip_locked)
        if on_claim is not None:
            on_claim(connection)
        return partitions

    def _tell_of_loss(self, database: Database, lost: Sequence[Lease], therefore: str) -> None:
        if not lost:
            return
        owners = database.read(lambda connection: ownership.owners(connection, [one.partition_no for one in lost]))
        if free := sorted(one.partition_no for one in lost if not owners.get(one.partition_no, ("", 0))[0]):
            log.warning("partitions %s are nobody's, as after `pillarbox init`", ", ".join(map(str, free)))
        for lease in (one for one in lost if one.partition_no not in free):
            owner, token = owners[lease.partition_no]
            log.warning(
                "partition %d was lost: it was ours under token %d and is %s's under token %d; %s",
                lease.partition_no,
                lease.token,
                owner,
                token,
                therefore,
            )


def _statements(dialect: str) -> Statements:
    if dialect not in _STATEMENTS:
        raise InvalidUrlError(f"Pillarbox does not work with {dialect}.")
    return _STATEMENTS[dialect]()


def _database(
    engine: Engine, pause: Callable[[float], None], check: Check | None = None, last_words: LastWords | None = None
) -> Database:
    """SQLite keeps no connection: its reads cost no round trip, and its transactions have kinds of their own."""
    rules = Transactions(engine, sleep=pause)
    return rules if engine.dialect.name == "sqlite" else KeptConnection(engine, rules, check, last_words)


def _first_look(connection: Connection) -> tuple[Capabilities, int]:
    server = check_server(connection)
    log.info("outbox on %s", server)
    return server, int(connection.execute(text("SELECT partitions FROM outbox_meta WHERE singleton = 1")).scalar_one())


def _nothing(_connection: Connection) -> None:
    """Ask nothing: the connection is opened all the same."""
