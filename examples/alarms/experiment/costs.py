"""Read the system's resource usage from the counters of MySQL and the kernel."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from services.layout import Layout
from services.registry import servers

from .system import System

SIMULATED = ("devices", "sms")
ROWS_WRITTEN = (
    "SELECT SUM(count_write) FROM performance_schema.table_io_waits_summary_by_table WHERE object_schema = DATABASE()"
)


class Costs(NamedTuple):
    """Cumulative usage. Log bytes and server CPU seconds include any other clients of the servers."""

    sent: float
    handled: float
    rows: float
    binlog: float
    redo: float
    python_cpu: float
    server_cpu: float

    def since(self, before: "Costs") -> "Costs":
        """Return the increase since ``before``."""
        return Costs(*(now - then for now, then in zip(self, before, strict=True)))


def sent(system: System) -> int:
    """Return the number of readings that the devices have sent."""
    return int(system.simulation_rows("SELECT readings FROM counters")[0][0])


def handled(system: System) -> int:
    """Return the number of stored or rejected readings. COUNT(*) is avoided because it would add to the cost."""
    rejected = system.number("SELECT SUM(times) FROM rejections WHERE reason LIKE '%reading%'")
    return rejected + system.number(f"{ROWS_WRITTEN} AND object_name = 'readings'")


def costs(system: System) -> Costs:
    """Return the current usage. The servers' CPU time is NaN unless this checkout started them."""
    used = [server for server in servers(Layout.of_checkout()) if server.name in ("mysql", "kafka", "mosquitto")]
    return Costs(
        sent=sent(system),
        handled=handled(system),
        rows=system.number(ROWS_WRITTEN),
        binlog=sum(size for _name, size, *_ in system.rows("SHOW BINARY LOGS")),
        redo=int(system.rows("SHOW GLOBAL STATUS LIKE 'Innodb_os_log_written'")[0][1]),
        python_cpu=_cpu(process.pid for name, process in system.processes.items() if name not in SIMULATED),
        server_cpu=_cpu(part.pid() for server in used for part in server.parts().values()),
    )


def _cpu(pids: Iterable[int | None]) -> float:
    """Return the user and system CPU seconds, from fields 14 and 15 of proc_pid_stat(5)."""
    ticks = 0
    for pid in pids:
        if pid is None:
            return float("nan")

        stat = Path(f"/proc/{pid}/stat").read_text()
        fields_after_name = stat.rpartition(")")[2].split()
        user_ticks, system_ticks = fields_after_name[11:13]
        ticks += int(user_ticks) + int(system_ticks)

    return ticks / os.sysconf("SC_CLK_TCK")
