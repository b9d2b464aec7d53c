"""The folders and ports of one checkout's servers.

Everything is under the checkout's git-ignored `.services/`, unless the servers cannot use that path. A server that
root starts as another user (`nobody`, `postgres`, `rabbitmq`) must be able to access it, and the path of MySQL's Unix
socket is limited to 107 characters (unix(7), sun_path). Otherwise a temporary folder is used, and recorded in
`place.json`.
"""

import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from filelock import FileLock

from pillarbox_lab.ports import port_is_free

LONGEST_SOCKET_PATH = 107
# Each checkout gets its own block of ports. All are below 32768, because Linux assigns higher ports to outgoing
# connections, which could take a server's port.
PORT_BLOCKS = range(21000, 22000, 100)
PORTS_IN_A_BLOCK = 60


@dataclass(frozen=True, slots=True)
class Layout:
    """The folders and ports of one checkout's servers."""

    checkout: Path
    folder: Path
    cache: Path
    first_port: int

    @classmethod
    def of_checkout(cls) -> "Layout":
        """Return the layout of this checkout. The first call chooses it and stores it."""
        checkout = Path(__file__).resolve().parent.parent
        services_folder = checkout / ".services"
        services_folder.mkdir(exist_ok=True)
        state_file = services_folder / "place.json"
        state = json.loads(state_file.read_text()) if state_file.exists() else {}
        if state.get("checkout") != str(checkout):
            if state:  # copied from another checkout, which still owns these ports, data and processes
                shutil.rmtree(services_folder)
                services_folder.mkdir()

            state = {
                "checkout": str(checkout),
                "folder": str(_choose_folder(services_folder)),
                "first_port": _choose_ports(),
            }
            state_file.write_text(json.dumps(state))

        return cls(checkout, Path(state["folder"]), _cache_folder(), int(state["first_port"]))

    @property
    def env_file(self) -> Path:
        return self.checkout / ".services" / "env"

    def port(self, offset: int) -> int:
        assert 0 <= offset < PORTS_IN_A_BLOCK
        return self.first_port + offset

    def path(self, *parts: str, owner: str | None = None) -> Path:
        """Return a subfolder of the data folder, and create it if necessary. As root, give it to `owner`."""
        path = self.folder.joinpath(*parts)
        path.mkdir(parents=True, exist_ok=True)
        if owner is not None and os.geteuid() == 0:
            _change_owner(path, owner)
        return path

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Serialize `up`, `down` and faults. Two of them at once could start a server twice."""
        with locked(self.checkout / ".services" / "lock"):
            yield


def user_for(name: str) -> str | None:
    """Return the user to run a server as: `name` under root, which these servers refuse to run as, or else None."""
    return name if os.geteuid() == 0 else None


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold an advisory lock on `path`, waiting for it without a timeout."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(path):
        yield


def _is_accessible_to_others(folder: Path) -> bool:
    """Return whether `folder` and all its parents have the execute permission for other users."""
    return all(parent.stat().st_mode & 0o001 for parent in (folder, *folder.parents))


def _choose_folder(services_folder: Path) -> Path:
    longest_socket = services_folder / "run" / "mariadb102.sock"
    if len(str(longest_socket)) <= LONGEST_SOCKET_PATH and (
        os.geteuid() != 0 or _is_accessible_to_others(services_folder)
    ):
        return services_folder
    folder = Path(tempfile.mkdtemp(prefix="pillarbox-services-"))
    folder.chmod(0o755)
    return folder


def _choose_ports() -> int:
    for first in PORT_BLOCKS:
        if all(port_is_free(first + offset) for offset in range(PORTS_IN_A_BLOCK)):
            return first
    raise RuntimeError(f"no block of free ports in {PORT_BLOCKS.start}-{PORT_BLOCKS.stop}")


def _cache_folder() -> Path:
    """Return the download cache. For root it is outside the home directory, which other users cannot access."""
    if configured := os.environ.get("PILLARBOX_SERVICES_CACHE"):
        folder = Path(configured).resolve()
    elif os.geteuid() == 0:
        folder = Path("/var/cache/pillarbox")
    else:
        folder = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "pillarbox"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def _change_owner(path: Path, owner: str) -> None:
    import pwd

    account = pwd.getpwnam(owner)
    os.chown(path, account.pw_uid, account.pw_gid)
