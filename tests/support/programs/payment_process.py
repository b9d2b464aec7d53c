"""Handle payment events, each in a process that can be killed at a named fault point.

``python -m tests.support.programs.payment_process`` reads deliveries as JSON lines and forks a process for each. It
prints the process ID and then the exit code: 0 if the event is applied, 3 if its effect is in doubt, and -9 after a
kill.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from dataclasses import asdict, dataclass

from sqlalchemy import text
from sqlalchemy.orm import Session

from pillarbox import Inbox
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.effects import MANUAL, SAME_KEY, Effects, InDoubt, Lookup
from pillarbox.errors import EffectInDoubtError
from pillarbox.support import faultpoints
from tests.support.servers.payment_server import Bank

EXIT_IN_DOUBT = 3


@dataclass(frozen=True)
class Delivery:
    """One delivery. ``database``, ``effects`` and ``bank`` are the URLs of the two databases and the provider."""

    database: str
    effects: str
    bank: str
    event_id: str
    in_doubt: str
    kill_at: str = ""
    hold: bool = False

    def as_text(self) -> str:
        return json.dumps(asdict(self))


def deliver(delivery: Delivery) -> int:
    """Handle one message as a consumer does, and return the exit code."""
    bank = Bank(delivery.bank)
    policy: dict[str, InDoubt] = {
        "same key": SAME_KEY,
        "lookup": Lookup(lambda _key: bank.find(delivery.event_id), wait=0.0),
        "ask": MANUAL,
    }
    engine = create_own_engine(delivery.database)
    effects = Effects("billing", engine if delivery.effects == delivery.database else delivery.effects)
    faultpoints.attach(lambda point: os.kill(os.getpid(), signal.SIGKILL) if point == delivery.kill_at else None)
    try:
        with Session(engine) as session, session.begin():
            if not Inbox("billing").once(session, delivery.event_id):
                return 0
            receipt = effects.call(
                delivery.event_id,
                "charge",
                lambda key: bank.charge(delivery.event_id, key, hold=delivery.hold),
                in_doubt=policy[delivery.in_doubt],
            )
            row = {"event": delivery.event_id, "receipt": receipt["id"]}
            session.execute(text("INSERT INTO paid (event_id, receipt) VALUES (:event, :receipt)"), row)
            faultpoints.reach("consumer.after-handler")
    except EffectInDoubtError:
        return EXIT_IN_DOUBT
    faultpoints.reach("consumer.after-commit")
    return 0


def main() -> None:
    """Fork a process for each delivery, because importing everything again would take longer than the delivery."""
    for line in sys.stdin:
        pid = os.fork()
        if pid == 0:
            os._exit(deliver(Delivery(**json.loads(line))))
        print(pid, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)


if __name__ == "__main__":
    main()
