"""Install conda-forge's Python for Windows under Debian's Wine, with this checkout in a virtual environment."""

import hashlib
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from uv import find_uv_bin

from services import apt
from services.cache import kept
from services.layout import Layout
from services.process import ServiceError, run
from tests.support.paths import ROOT

WINE, WINE_SERVER = "/usr/lib/wine/wine64", "/usr/lib/wine/wineserver"
PACKAGES = [apt.Package("wine"), apt.Package("wine64"), apt.Package("binutils-mingw-w64-x86-64")]
PYTHON_VERSION = "3.11"  # Newer versions query WMI, which does not work in Wine 8.
PYTHON = [WINE, r"C:\venv\Scripts\python.exe"]
LOCK_FILE = ROOT / "requirements" / "test.txt"


@contextmanager
def running_wine(prefix: Path) -> Iterator[dict[str, str]]:
    """Yield the environment variables for a prefix, the folder of one Windows system. End its processes afterwards."""
    environment = {name: value for name, value in os.environ.items() if name.startswith("PILLARBOX_")}
    environment |= {"WINEPREFIX": str(prefix), "WINEDEBUG": "-all", "PATH": os.defpath, "LANG": "C.UTF-8"}
    try:
        yield environment
    finally:
        for option in ("--kill", "--wait"):
            subprocess.run([WINE_SERVER, option], env=environment, timeout=60)


def run_in_wine(command: list[str], environment: dict[str, str], log: Path, *, seconds: float = 300) -> None:
    """Run a command in the checkout. Its streams are pipes, because Python cannot use a Linux file as one."""
    script = 'set -o pipefail; cd "$0"; true | "$@" 2>&1 | cat'

    # Debian's Wine does not reserve the fixed addresses that Windows needs. If Linux happens to place the heap on one
    # of them, the process fails to start with "failed to map the shared user data".
    fixed_addresses = ["setarch", "--addr-no-randomize"]
    run([*fixed_addresses, "bash", "-c", script, ROOT, *command], log, seconds=seconds, env=environment)


def install_prefix() -> Path:
    """Return a cached prefix in which `PYTHON` can run the tests."""
    layout = Layout.of_checkout()
    if missing := apt.missing(PACKAGES):
        if os.geteuid() != 0:
            raise ServiceError(f"Wine is not installed. As root: {apt.install_line(missing)}")
        apt.install(missing, layout)
    inputs = [LOCK_FILE, ROOT / "pyproject.toml", ROOT / "lab" / "pyproject.toml"]
    digest = hashlib.sha256(b"".join(bytes(path) + path.read_bytes() for path in inputs)).hexdigest()[:12]
    return kept(layout.cache / f"wine-{digest}", lambda new: _create_prefix(new, layout.path("log") / "wine.log"))


def _create_prefix(prefix: Path, log: Path) -> None:
    drive = prefix / "drive_c"
    with running_wine(prefix) as environment:
        run([WINE, "wineboot", "--init"], log, seconds=300, env=environment)
        run([WINE, "winecfg", "-v", "win10"], log, seconds=60, env=environment)
        _add_random_number_library(drive / "windows" / "system32", log)
        conda = ["micromamba", "create", "--yes", "--channel", "conda-forge", "--platform", "win-64"]
        run([*conda, "--prefix", drive / "python", f"python={PYTHON_VERSION}"], log, seconds=600)
        run_in_wine([WINE, r"C:\python\python.exe", "-m", "venv", r"C:\venv"], environment, log)
        # uv on Linux installs the Windows wheels much faster than pip under Wine.
        uv = [find_uv_bin(), "pip", "install", "--python-platform", "windows", "--python-version", PYTHON_VERSION]
        uv += ["--require-hashes", "--only-binary", ":all:", "--target", drive / "venv" / "Lib" / "site-packages"]
        run([*uv, "--requirement", LOCK_FILE], log, seconds=600)
        pip = [*PYTHON, "-m", "pip", "install", "--no-index", "--no-deps", "--no-build-isolation"]
        run_in_wine([*pip, "--editable", ".", "--editable", "lab"], environment, log)


def _add_random_number_library(folder: Path, log: Path) -> None:
    """Wine 8 lacks a function that Rust extensions such as pydantic need. Forward it to its predecessor."""
    library, definition = folder / "bcryptprimitives.dll", folder / "bcryptprimitives.def"
    if not library.exists():
        definition.write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        run(["x86_64-w64-mingw32-ld", "--shared", "--entry", "0", "-o", library, definition], log, seconds=60)
