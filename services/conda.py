"""Download programs from conda-forge, for versions that Debian 12 does not have."""

import shutil
from contextlib import suppress
from pathlib import Path

from services.cache import kept
from services.layout import Layout
from services.process import ServiceError, run


def unpack(layout: Layout, package: str, name: str) -> Path:
    """Return a cached folder with `package` and its dependencies."""

    def make(new: Path) -> None:
        tool = next(filter(shutil.which, ("micromamba", "mamba", "conda")), None)
        if tool is None:
            raise ServiceError("needs micromamba, mamba or conda to fetch it")

        command = [tool, "create", "--yes", "--prefix", str(new), "--channel", "conda-forge", package]
        run(command, layout.path("log") / f"{name}-fetch.log", seconds=600)

    built_in = layout.cache / f"{name}.new"  # the programs have this path built in, so it must remain as a symlink
    if built_in.is_symlink() and not built_in.exists():
        built_in.unlink()

    folder = kept(layout.cache / name, make)
    with suppress(FileExistsError):
        built_in.symlink_to(name)

    return folder
