"""moto, which emulates Amazon SNS and delivers to its own SQS queues. It starts only on request.

Only long tests need it, so it has its own lock file and is installed into the download cache.
"""

import hashlib
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from services.apt import Package
from services.cache import kept
from services.elasticmq import listens
from services.layout import Layout
from services.process import Process, run

LOCK_FILE = Path(__file__).resolve().parent.parent / "requirements" / "moto.txt"
PORT = 27


@dataclass(frozen=True, slots=True)
class Moto:
    layout: Layout
    name: str = "sns"
    needs: Sequence[Package] = ()

    @property
    def url(self) -> str:
        return f"sns://us-east-1?account=123456789012&endpoint=http://127.0.0.1:{self.layout.port(PORT)}"

    def settings(self) -> Mapping[str, str]:
        return {"PILLARBOX_TEST_SNS": self.url}

    def parts(self) -> Mapping[str, Process]:
        return {self.name: Process.at(self.layout, self.name)}

    def fetch(self) -> None:
        self._packages()

    def running(self) -> bool:
        return self.parts()[self.name].pid() is not None

    def start(self) -> None:
        process = self.parts()[self.name]
        port = self.layout.port(PORT)
        if process.pid() is None:
            command = [sys.executable, "-S", "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
            process.spawn(command, env={"PYTHONPATH": str(self._packages())})
        process.wait(lambda: listens(port), seconds=60)

    def start_part(self, part: str) -> None:
        self.start()

    def end(self) -> None:
        self.parts()[self.name].end()

    def _packages(self) -> Path:
        name = f"moto-{sys.implementation.cache_tag}-{hashlib.sha256(LOCK_FILE.read_bytes()).hexdigest()[:12]}"
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--require-hashes", "--only-binary", ":all:"]
        log = self.layout.path("log") / "moto-install.log"
        return kept(
            self.layout.cache / name,
            lambda new: run([*install, "--no-compile", "--target", new, "-r", LOCK_FILE], log, seconds=600),
        )
