"""Install Debian packages, which needs root, or only unpack them, which does not."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from services.cache import kept
from services.layout import Layout
from services.process import ServiceError, run

POLICY = Path("/usr/sbin/policy-rc.d")


@dataclass(frozen=True, slots=True)
class Package:
    """A package to install. If ``command`` is already on the PATH, the package is not needed."""

    name: str
    command: str | None = None

    def installed(self) -> bool:
        if self.command is not None and shutil.which(self.command):
            return True

        status = subprocess.run(
            ["dpkg-query", "-W", "-f", "${db:Status-Status}", self.name],
            capture_output=True,
            text=True,
            timeout=30,
        )
        return status.stdout == "installed"


JAVA = Package("openjdk-17-jre-headless", command="java")
JDK = Package("openjdk-17-jdk-headless", command="javac")
MAVEN = Package("maven", command="mvn")
MMDEBSTRAP = Package("mmdebstrap", command="mmdebstrap")


def missing(packages: Iterable[Package]) -> list[str]:
    """Return the names of the packages that are not installed, without duplicates."""
    return [package.name for package in dict.fromkeys(packages) if not package.installed()]


def install_line(names: Iterable[str]) -> str:
    """Return the shell command that installs these packages."""
    return f"apt-get update && apt-get install --no-install-recommends {' '.join(names)}"


def install(names: list[str], layout: Layout) -> None:
    """Install packages as root, without starting their services."""
    log = layout.path("log") / "apt.log"
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    apt = ["apt-get", "-qq", "-o", "DPkg::Lock::Timeout=300"]
    with _prevent_service_starts():
        run([*apt, "update"], log, seconds=600, env=environment)
        run([*apt, "install", "-y", "--no-install-recommends", *names], log, seconds=1200, env=environment)


def unpack_suite(layout: Layout, suite: str, package: str) -> Path:
    """Unpack `package` and its dependencies from a Debian suite, and return the folder. This does not need root.

    The folder is cached, so even a rolling suite (sid) keeps its versions until the cache is deleted.
    """

    def make(new: Path) -> None:
        command = ["mmdebstrap", "--quiet", "--mode=chrootless", "--variant=extract"]
        # The Release file of an old stable suite may have expired.
        command += ["--aptopt=Acquire::Check-Valid-Until false", f"--include={package}", suite, str(new)]
        run(command, layout.path("log") / f"{suite}-{package}.log", seconds=900)
        shutil.rmtree(new / "var" / "cache", ignore_errors=True)

    return kept(layout.cache / f"{suite}-{package}", make)


def unpack(layout: Layout, packages: list[str], name: str) -> Path:
    """Unpack these packages of the machine's own suite, without their dependencies, and return the folder."""
    log = layout.path("log") / f"{name}.log"

    def make(new: Path) -> None:
        with tempfile.TemporaryDirectory() as downloads:
            fetch = ["sh", "-c", 'cd "$0" && apt-get -qq download "$@"', downloads, *packages]
            try:
                run(fetch, log, seconds=300)
            except ServiceError:
                if os.geteuid() != 0:
                    raise

                # A new machine has no package lists yet.
                run(["apt-get", "-qq", "-o", "DPkg::Lock::Timeout=300", "update"], log, seconds=600)
                run(fetch, log, seconds=300)

            for archive in sorted(Path(downloads).glob("*.deb")):
                run(["dpkg-deb", "-x", archive, new], log, seconds=120)

    return kept(layout.cache / name, make)


@contextmanager
def _prevent_service_starts() -> Iterator[None]:
    """Forbid invoke-rc.d to start services (exit status 101 of policy-rc.d), unless a policy already exists."""
    if POLICY.exists():
        yield
        return

    POLICY.write_text("#!/bin/sh\nexit 101\n")
    POLICY.chmod(0o755)
    try:
        yield
    finally:
        POLICY.unlink()
