"""A download cache that all checkouts share."""

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from services.layout import locked


def kept(folder: Path, make: Callable[[Path], None]) -> Path:
    """Return `folder`. If it does not exist, `make` first fills a temporary folder, which is then renamed to it."""
    if folder.exists():
        return folder

    with locked(folder.with_name(f"{folder.name}.lock")):
        if not folder.exists():
            new = folder.with_name(f"{folder.name}.new")
            shutil.rmtree(new, ignore_errors=True)
            new.mkdir(parents=True)
            make(new)
            # The servers run as other users, and mmdebstrap makes the top folder private.
            subprocess.run(["chmod", "-R", "a+rX", str(new)], check=True, timeout=120)
            new.rename(folder)

    return folder
