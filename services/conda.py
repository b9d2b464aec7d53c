"""Programs of conda-forge, for versions that Debian 12 does not have."""

import shutil
from contextlib import suppress
from pathlib import Path

from services.cache import kept
from services.place import Place
from services.process import ServiceError, run


def unpack(place: Place, package: str, name: str) -> Path:
    """A folder with `package` and all it depends on."""

    def make(new: Path) -> None:
        tool = next(filter(shutil.which, ("micromamba", "mamba", "conda")), None)
        if tool is None:
            raise ServiceError("needs micromamba, mamba or conda to fetch it")
        command = [tool, "create", "--yes", "--prefix", str(new), "--channel", "conda-forge", package]
        run(command, place.path("log") / f"{name}-fetch.log", seconds=600)

    built_in = place.cache / f"{name}.new"  # its programs remember the folder that they were unpacked into
    if built_in.is_symlink() and not built_in.exists():
        built_in.unlink()
    folder = kept(place.cache / name, make)
    with suppress(FileExistsError):
        built_in.symlink_to(name)
    return folder
