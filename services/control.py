"""Start and stop the test servers, and report their URLs."""

import os
import sys
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from services import apt
from services.layout import Layout
from services.process import ServiceError
from services.registry import ON_DEMAND, servers
from services.server import Server


@dataclass(frozen=True, slots=True)
class StartResult:
    """The result of starting one server. Times are in seconds.

    `problem` explains why the server is not running, and `missing` names the packages that root must install for it.
    """

    name: str
    state: str
    fetched_s: float = 0.0
    ready_s: float = 0.0
    problem: str = ""
    missing: tuple[str, ...] = ()


def up(names: Collection[str] = (), report: Callable[[StartResult], None] = lambda _outcome: None) -> list[StartResult]:
    """Download and start the named servers, or the default ones, in parallel. Running servers are not restarted.

    `report` is called with each outcome as soon as it is known, from several threads.

    A server whose URL is set in the environment is provided by the user, and is not started. Missing packages are
    installed if this process runs as root. Otherwise, the outcomes name them.
    """
    layout = Layout.of_checkout()
    wanted = _wanted_servers(layout, names)
    with layout.locked():
        managed = [server for server in wanted if not _is_user_provided(server)]
        outcomes = [StartResult(server.name, "external") for server in wanted if _is_user_provided(server)]
        for outcome in outcomes:
            report(outcome)

        _install_packages(managed, layout)
        try:
            with ThreadPoolExecutor(max_workers=len(wanted)) as pool:
                outcomes += pool.map(lambda server: _bring_up(server, report), managed)
        finally:
            _write_env(layout)

    return outcomes


def fetch(names: Collection[str] = ()) -> None:
    """Download the servers that `up` would start, without starting them.

    Raises:
        ServiceError: A download failed.
    """
    layout = Layout.of_checkout()
    managed = [server for server in _wanted_servers(layout, names) if not _is_user_provided(server)]
    with layout.locked():
        _install_packages(managed, layout)
        available = [server for server in managed if not apt.missing(server.needs)]
        with ThreadPoolExecutor(max_workers=max(1, len(available))) as pool:
            list(pool.map(lambda server: server.fetch(), available))


def down(names: Collection[str] = ()) -> list[str]:
    """Stop the named servers, or all, and return the names of those that were running. Their data is kept."""
    layout = Layout.of_checkout()
    with layout.locked():
        running_servers = [server for server in _select_servers(layout, names) if _has_running_process(server)]
        with ThreadPoolExecutor(max_workers=max(1, len(running_servers))) as pool:
            list(pool.map(lambda server: server.end(), running_servers))
        _write_env(layout)
    return [server.name for server in running_servers]


def urls() -> dict[str, str]:
    """Return the variables of all available servers. Values from the environment take precedence."""
    known: dict[str, str] = {}
    for server in servers(Layout.of_checkout()):
        settings = server.settings()
        if _is_user_provided(server):
            known |= {name: os.environ[name] for name in settings if name in os.environ}
        elif server.running():
            known |= settings
    return known


def running() -> list[str]:
    """Return the names of the servers whose processes are all running."""
    return [server.name for server in servers(Layout.of_checkout()) if server.parts() and server.running()]


def partly_running() -> list[str]:
    """Return the names of the servers that have at least one running process."""
    return [server.name for server in servers(Layout.of_checkout()) if _has_running_process(server)]


def memory() -> dict[str, int]:
    """Return the memory use in bytes of each running process, including its children."""
    parts = [part for server in servers(Layout.of_checkout()) for part in server.parts().values()]
    return {part.name: part.memory() for part in parts if part.pid() is not None}


def _wanted_servers(layout: Layout, names: Collection[str]) -> list[Server]:
    """Return the named servers and those that they depend on, or the default servers."""
    names = {*names, *(other for name in names for other in ON_DEMAND.get(name, ()))}
    return [server for server in _select_servers(layout, names) if names or server.name not in ON_DEMAND]


def _install_packages(managed: list[Server], layout: Layout) -> None:
    """As root, install the missing packages. A failure is only printed, so that the other servers still start."""
    packages = apt.missing(package for server in managed for package in server.needs)
    if not packages or os.geteuid() != 0:
        return
    print("installing Debian packages:", *packages, flush=True)
    try:
        apt.install(packages, layout)
    except ServiceError as error:
        print(error, file=sys.stderr)


def _bring_up(server: Server, report: Callable[[StartResult], None]) -> StartResult:
    outcome = _start_server(server)
    report(outcome)
    return outcome


def _start_server(server: Server) -> StartResult:
    if missing_packages := apt.missing(server.needs):
        return StartResult(
            server.name, "missing", problem=f"needs {', '.join(missing_packages)}", missing=tuple(missing_packages)
        )

    was_running = server.running()
    started_at = fetched = time.monotonic()
    try:
        server.fetch()
        fetched = time.monotonic()
        server.start()
    except (ServiceError, OSError) as error:
        return StartResult(server.name, "failed", fetched - started_at, problem=str(error))

    state = "was up" if was_running else "started"
    return StartResult(server.name, state, fetched - started_at, time.monotonic() - fetched)


def _select_servers(layout: Layout, names: Collection[str]) -> list[Server]:
    known = servers(layout)
    if unknown := set(names) - {server.name for server in known}:
        valid_names = ", ".join(server.name for server in known)
        raise ServiceError(f"no such server: {', '.join(sorted(unknown))}; there are {valid_names}")
    return [server for server in known if not names or server.name in names]


def _is_user_provided(server: Server) -> bool:
    return next(iter(server.settings())) in os.environ


def _has_running_process(server: Server) -> bool:
    return any(process.pid() is not None for process in server.parts().values())


def _write_env(layout: Layout) -> None:
    new = layout.env_file.with_name("env.new")
    new.write_text("".join(f"{name}={value}\n" for name, value in urls().items()))
    new.rename(layout.env_file)  # atomic, so that readers never see a partial file
