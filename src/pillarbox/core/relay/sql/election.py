"""Decides which of an outbox's embedded relays are active.

An *embedded* relay runs in an application's process, and a *standalone* relay has its own process. Usually only one
embedded relay is active, and only while no standalone relay runs. The others are on *standby*, and the oldest is next.

If the active relay fails to publish, a second relay tries, preferably on another host. If the second relay succeeds,
the first one steps down. A relay that steps down becomes the youngest standby.

Each relay computes the result from the same rows. The election only saves resources: if two relays disagree for a
moment, the leases still give each partition a single owner.

A standby has a single connection, which is the crash detector's. A standby therefore revokes the leases of a crashed
relay as fast as an active relay would, and a crashed standby is not elected. Where crashes cannot be detected, it uses
a pooled connection.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from sqlalchemy import Connection, Engine, exc

from pillarbox.core.relay.sql.crash_detector import CHECK_INTERVAL, LockSession, SessionLockDetector
from pillarbox.core.relay.sql.registration import Registration, Role
from pillarbox.db import clock
from pillarbox.db.connections.persistent_connection import TransactionRunner
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.raw_sql import fetch
from pillarbox.errors import DatabaseError
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")
T = TypeVar("T")


class Candidate(NamedTuple):
    """A running relay."""

    relay_id: str
    role: Role
    wants_partitions: bool = True
    state: str | None = None
    has_published: bool = False  # Since it became active, it has published without waiting for any broker.
    host: str = ""

    @property
    def is_failing(self) -> bool:
        """True if the relay cannot reach one of its brokers, or if its database account lacks a privilege."""
        return self.state in ("broker-outage", "refused")

    @property
    def refuses_to_publish(self) -> bool:
        """True if the relay has found that its broker or its source differs from the outbox's."""
        return self.role != "standby" and not self.wants_partitions


def elect(candidates: Sequence[Candidate]) -> set[str]:
    """Return the IDs of the embedded relays that should be active. ``candidates`` starts with the oldest relay.

    >>> elect([Candidate("a", "embedded"), Candidate("b", "standby")])
    {'a'}
    """
    usable = [relay for relay in candidates if not relay.refuses_to_publish]
    if any(relay.role == "standalone" and not relay.is_failing for relay in usable):
        return set()

    # One of the relays that refuse to publish stays active, to report the problem and to notice when it is solved.
    refusing = [relay for relay in candidates if relay.role == "embedded" and relay.refuses_to_publish]
    elected = refusing[-1:]

    active = [relay for relay in usable if relay.role == "embedded"]
    standbys = [relay for relay in usable if relay.role == "standby"]
    in_line = active + standbys
    if in_line and in_line[0].is_failing:
        first, *others = in_line
        publishing = [relay for relay in others if relay.state == "working" and relay.has_published]
        if publishing:
            elected.append(publishing[0])
        else:
            others.sort(key=lambda relay: relay.host == first.host)  # Other hosts come first.
            elected.append(first)
            if others:
                elected.append(others[0])
    elif in_line:
        elected.append(in_line[0])

    return {relay.relay_id for relay in elected}


def blocks_another_host(relay: Candidate, candidates: Sequence[Candidate]) -> bool:
    """Return True if ``relay`` is the second active relay that fails, while a standby on a third host could try."""
    failing = [other for other in candidates if other.role == "embedded" and other.is_failing]
    standby_hosts = {other.host for other in candidates if other.role == "standby"}
    untried_hosts = standby_hosts - {other.host for other in failing}
    return relay in failing[1:] and bool(untried_hosts)


@dataclass(eq=False)
class Election:
    """One embedded relay's part in the election.

    Args:
        engine: The relay's engine.
        registration: The relay's row, whose role this class sets.
        lease: The duration of the registration in seconds.
        detector: Takes over the standby's connection when the relay is elected.
        heartbeat_database: The connection of the active relay's heartbeat thread.
        check_server: Raises an error if the server or its tables cannot be used.
    """

    engine: Engine
    registration: Registration
    lease: float
    detector: SessionLockDetector
    heartbeat_database: TransactionRunner
    check_server: Callable[[], object]

    def __post_init__(self) -> None:
        self._transactions = Transactions(self.engine, tries=2)
        self._session: LockSession | None = None
        self._renewed_at = 0.0
        self._renew_at = 0.0
        self._elected_at = 0.0
        self._no_takeover_until = 0.0
        self._no_registration_until = 0.0
        self._is_next = False
        self._must_read = False
        self._has_recorded_publish = False

    def stand_by(self) -> float | None:
        """Stay registered as a standby. Return the seconds until the next call, or None if the relay is elected.

        Raises:
            DatabaseError: It is safe to repeat the call.
        """
        if time.monotonic() < self._no_registration_until:
            return CHECK_INTERVAL

        session = self._session or self._register()
        session.check()
        if time.monotonic() >= self._renew_at:
            self._renew(session)

        # To save statements, the standbys that are not next in line rely on the session to report changes.
        if self._is_next or self._must_read or session.has_seen_free_lock or not session.has_lock:
            candidates = self._run(session, self._read_candidates)
            relay_id = self.registration.relay_id
            if relay_id in elect(candidates) and time.monotonic() >= self._no_takeover_until:
                self.registration.role = "embedded"
                self._has_recorded_publish = False
                self._elected_at = time.monotonic()
                self.detector.adopt(session)
                return None

            standby_ids = [relay.relay_id for relay in candidates if relay.role == "standby"]
            self._is_next = relay_id in standby_ids[:2]
            self._must_read = False

        checks_often = self._is_next or session.has_seen_free_lock
        interval = CHECK_INTERVAL if checks_often else 2 * CHECK_INTERVAL
        return min(interval, self.lease / 6)

    def should_step_down(self, *, has_published: bool) -> bool:
        """Return True if the active relay is no longer elected. Called on the heartbeat thread."""
        try:
            if has_published and not self._has_recorded_publish:
                self.heartbeat_database.write_in_autocommit(self.registration.record_publish)
                self._has_recorded_publish = True

            if self._session is not None and self._session.is_alone:
                return False

            candidates = self.heartbeat_database.read(self._read_candidates)
        except DatabaseError as error:  # The relay's loop reports the outage.
            log.debug("could not read the other relays: %s", error)
            return False

        own = next((relay for relay in candidates if relay.relay_id == self.registration.relay_id), None)
        if own is None:
            return False

        if own.relay_id in elect(candidates):
            return time.monotonic() - self._elected_at > self.lease and blocks_another_host(own, candidates)

        if own.refuses_to_publish:  # If all relays refuse, they would otherwise take turns without a pause.
            self._no_registration_until = time.monotonic() + 4 * self.lease

        return True

    def leave(self) -> None:
        """Deregister and close the connection. The relay may call `stand_by` again afterwards."""
        session = self._session
        self._session = None
        if self.registration.role == "embedded":
            self.detector.stop()  # Its thread closes the session.
        elif session is not None:
            session.close()

        try:
            if self.registration.is_registered:
                self._transactions.write(self.registration.deregister)
        except DatabaseError as error:
            log.debug("could not deregister, so the registration will expire: %s", error)

        self.registration.role = "standalone"
        self.engine.dispose()

    def _register(self) -> LockSession:
        self.check_server()
        self.registration.role = "standby"
        self._transactions.write(lambda connection: self.registration.register(connection, self.lease))
        self._record_renewal()

        self._session = LockSession(
            self.engine,
            self.registration.relay_id,
            on_relays_changed=self._request_read,
            renew_now=self._request_renewal,
        )
        return self._session

    def _renew(self, session: LockSession) -> None:
        self._run(session, lambda connection: self.registration.renew(connection, self.lease))
        if time.monotonic() - self._renewed_at > self.lease * 2 / 3:
            # All registrations expire in a database outage. The active relay needs time to renew its own.
            self._no_takeover_until = time.monotonic() + self.lease / 2
        self._record_renewal()

    def _record_renewal(self) -> None:
        self._renewed_at = time.monotonic()
        self._renew_at = self._renewed_at + self.lease / 3
        self._request_read()

    def _request_read(self) -> None:
        self._must_read = True

    def _request_renewal(self) -> None:
        self._renew_at = 0.0

    def _run(self, session: LockSession, work: Callable[[Connection], T]) -> T:
        """Use the session's connection, or else a pooled one, which the session takes over at its next check."""
        if session.connection is not None:
            try:
                return work(session.connection)
            except (exc.SQLAlchemyError, OSError) as error:
                log.debug("repeating a statement on a new connection: %s", error)
                session.close_after_error()

        return self._transactions.write(work)

    def _read_candidates(self, connection: Connection) -> list[Candidate]:
        """Read the running relays, starting with the oldest.

        Relays that seem to have crashed are left out, so that a successor connects before their leases end.
        """
        suspected_ids = self._session.suspected_ids if self._session else ()
        sql = (
            "SELECT relay_id, role, wants_partitions, state, has_published, host FROM pillarbox_relay"
            f" WHERE {clock.is_leased(connection, 'alive_until')} ORDER BY started_at, relay_id"
        )
        candidates = [Candidate(*row) for row in fetch(connection, sql)]
        return [relay for relay in candidates if relay.relay_id not in suspected_ids]
