"""Checks for a ``pillarbox.toml`` that was found in the working directory, and that the user did not name."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl

from pillarbox.config.named import is_name
from pillarbox.errors import UntrustedConfigFileError

# With these options, librdkafka loads a shared library or runs a shell command.
_KAFKA_CODE_OPTIONS: Final = frozenset(
    {
        *("plugin.library.paths", "ssl.engine.location", "ssl.providers", "sasl.kerberos.kinit.cmd"),
        *("sasl.kerberos.principal", "sasl.kerberos.keytab"),  # inserted into the default kinit command, unescaped
    }
)


def check_owner(path: Path) -> None:
    """Raise UntrustedConfigFileError (PB-150) if a user other than this one or root controls the file.

    Even without running code, such a file could send events or a password file to another user's server.
    """
    if sys.platform == "win32":  # os.stat reports no owner there
        return
    target = path.stat()
    for owner in (path.lstat().st_uid, target.st_uid):
        if owner not in (0, os.geteuid()):
            raise UntrustedConfigFileError(f"{path.absolute()} is owned by another user (UID {owner}).")
    if target.st_mode & stat.S_IWOTH or (target.st_mode & stat.S_IWGRP and not _is_private_group(target.st_gid)):
        raise UntrustedConfigFileError(
            f"{path.absolute()} can be written by other users (mode {stat.S_IMODE(target.st_mode):o}).",
            fix=f"Check its contents, then run `chmod go-w {path}`, or pass --config {path}.",
        )


def check_runs_no_code(path: Path, settings: Mapping[str, object]) -> None:
    """Raise UntrustedConfigFileError (PB-150) if one of the file's settings, given by dotted key, would run code.

    The owner does not matter here: the files of a cloned repository or an unpacked archive belong to the user.
    """
    for key, value in settings.items():
        if isinstance(value, str) and _runs_code(key.rpartition(".")[2], value.strip()):
            raise UntrustedConfigFileError(
                f"The setting {key} in {path.absolute()} would run code. A configuration file that is only found in"
                " the working directory is not allowed to do that."
            )


def _runs_code(name: str, value: str) -> bool:
    if name == "broker":
        options = {option.strip() for option, _ in parse_qsl(value.partition("?")[2])}
        is_object = is_name(value) and not value.startswith(("embedded:", "memory:"))
        return is_object or not options.isdisjoint(_KAFKA_CODE_OPTIONS)
    return (name == "database" and is_name(value)) or (name == "archive" and ":" in value)


def _is_private_group(gid: int) -> bool:
    """Many Linux systems give each user a group of the same name, and make new files writable for that group."""
    import grp
    import pwd

    try:
        user, group = pwd.getpwuid(os.geteuid()), grp.getgrgid(gid)
    except KeyError:  # containers often run with IDs that have no name
        return False
    return gid == user.pw_gid and group.gr_name == user.pw_name and set(group.gr_mem) <= {user.pw_name}
