"""PgBouncer, a connection pooler for PostgreSQL.

This service only unpacks Debian's build into the folder `PILLARBOX_TEST_PGBOUNCER`. Each test starts its own process.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from services import apt
from services.apt import Package
from services.layout import Layout
from services.process import Process

PACKAGES = ["pgbouncer", "libevent-2.1-7", "libc-ares2"]


@dataclass(frozen=True, slots=True)
class PgBouncer:
    layout: Layout
    name: str = "pgbouncer"
    needs: Sequence[Package] = ()

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_PGBOUNCER": str(self.layout.cache / "pgbouncer")}

    def parts(self) -> Mapping[str, Process]:
        return {}

    def fetch(self) -> None:
        apt.unpack(self.layout, PACKAGES, "pgbouncer")

    def running(self) -> bool:
        return (self.layout.cache / "pgbouncer").exists()

    def start(self) -> None:
        """Do nothing, because this service has no process."""

    def start_part(self, part: str) -> None:
        """Do nothing, because this service has no process."""

    def end(self) -> None:
        """Do nothing, because this service has no process."""
