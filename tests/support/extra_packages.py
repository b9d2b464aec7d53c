"""Installs packages that only long tests need, outside the virtual environment."""

import hashlib
import sys
from pathlib import Path

from services.cache import kept
from services.layout import Layout
from services.process import run
from tests.support.paths import ROOT


def install_packages(name: str) -> Path:
    """Return a cached folder with the packages of ``requirements/NAME.txt``."""
    layout, lock_file = Layout.of_checkout(), ROOT / "requirements" / f"{name}.txt"
    folder = f"{name}-{sys.implementation.cache_tag}-{hashlib.sha256(lock_file.read_bytes()).hexdigest()[:12]}"
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--require-hashes", "--no-compile"]
    log = layout.path("log") / f"{name}-install.log"
    return kept(layout.cache / folder, lambda new: run([*install, "-r", lock_file, "--target", new], log, seconds=600))
