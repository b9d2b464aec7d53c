"""``python -m tests.integration.cdc.child DATABASE FILE [POINT SIGNAL]``: a relay that appends what it sends to a file.

It ends when all is sent, and prints its peak memory in KiB. At the second time that it reaches the fault point it sends
itself the signal (at the first, where there may be no second). An event of the key ``poison`` kills it.
"""

import os
import re
import signal
import sys
from collections.abc import Collection, Sequence
from itertools import count
from pathlib import Path

from pillarbox import RelaySettings, faultpoints, relay_for
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import Confirmed, Outcome
from pillarbox.events.message import Message
from pillarbox.relay import crash_recovery


class ToFile(MemoryPublisher):
    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        if any(one.key == "poison" for one in messages):
            os.kill(os.getpid(), signal.SIGKILL)
        with Path(sys.argv[2]).open("a") as file:
            file.write("".join([f"{one.key} {int(one.payload)}\n" for one in messages]))
        return [Confirmed(None, None)] * len(messages)


def main(database: str, _file: str, point: str = "", name: str = "") -> None:
    times = count(1)

    def strike(reached: str) -> None:
        if reached == point and next(times) == (1 if point == "log.after-enqueue" else 2):
            os.kill(os.getpid(), signal.Signals[name])

    faultpoints.attach(strike)
    crash_recovery.BLAME_WINDOW_FRACTION = 1.0  # type: ignore[misc]  # a sixteenth of so short a lease may pass before the poison is sent
    settings = RelaySettings(lease=2, broker_deadline=0.9, batch=3 if point else 2_000, poll_max=0.1)
    relay_for(database, ToFile(), settings).run(until_empty=True)
    print(*re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text()))


if __name__ == "__main__":
    main(*sys.argv[1:])
