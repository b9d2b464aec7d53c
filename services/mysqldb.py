"""The C driver MySQLdb (mysqlclient). It has no Linux wheel, so the tests use Debian 12's build for CPython 3.11.

This service only provides files. Put the folder `PILLARBOX_TEST_MYSQLDB_PATH` on `sys.path`. Before the import, load
`libmariadb.so.3` from it with `ctypes.CDLL(path, mode=ctypes.RTLD_GLOBAL)`, or put the folder in LD_LIBRARY_PATH. For
the caching_sha2_password of MySQL 8 and later, set MARIADB_PLUGIN_DIR to its subfolder `plugin`.
"""

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from services import apt
from services.apt import Package
from services.cache import kept
from services.layout import Layout
from services.process import Process

PACKAGES = ["python3-mysqldb", "libmariadb3"]


@dataclass(frozen=True, slots=True)
class MySQLdb:
    layout: Layout
    name: str = "mysqldb"
    needs: Sequence[Package] = ()

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_MYSQLDB_PATH": str(self.layout.cache / "mysqldb")}

    def parts(self) -> Mapping[str, Process]:
        return {}

    def fetch(self) -> None:
        """Collect the module, the client library and its authentication plugins in one folder."""
        packages = apt.unpack(self.layout, PACKAGES, "mysqldb-packages")
        libraries = packages / "usr/lib/x86_64-linux-gnu"

        def make(new: Path) -> None:
            shutil.copytree(packages / "usr/lib/python3/dist-packages/MySQLdb", new / "MySQLdb")
            shutil.copytree(libraries / "libmariadb3/plugin", new / "plugin")
            shutil.copy(libraries / "libmariadb.so.3", new)

        kept(self.layout.cache / "mysqldb", make)

    def running(self) -> bool:
        return (self.layout.cache / "mysqldb").exists()

    def start(self) -> None:
        """Do nothing, because this service has no process."""

    def start_part(self, part: str) -> None:
        """Do nothing, because this service has no process."""

    def end(self) -> None:
        """Do nothing, because this service has no process."""
