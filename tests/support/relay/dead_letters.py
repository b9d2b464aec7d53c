"""Repair the relay's failures as an operator does."""

from typing import Any

from sqlalchemy import Connection, Engine

from pillarbox.core.relay.sql.repair.changes import replay_rows
from pillarbox.core.relay.sql.repair.failures import FailureFilter, iter_failed_rows
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.repair.actions import Action
from pillarbox.ops.repair.plan import make_plan
from pillarbox.ops.sql.failures import Failures, Owner


def replay_matching(connection: Connection, criteria: FailureFilter, *, by: str, reason: str) -> int:
    """Replay all failures that match, and return the number of deliveries."""
    return len(replay_rows(connection, list(iter_failed_rows(connection, criteria)), by=by, reason=reason))


def repair(engine: Engine, action: Action, **criteria: Any) -> int:
    plan = make_plan(Failures([Owner(Transactions(engine))]), action, FailureFilter(**criteria))
    return plan.apply(by="ann", reason="checked").changed
