"""How a failed command says so, and what the exit code of every command means; ``docs/cli.md`` has the table."""

from __future__ import annotations

import json
import sys
from enum import IntEnum
from typing import Final

from pillarbox import errors
from pillarbox.cli.output import only_ascii
from pillarbox.logs import get_logger
from pillarbox.masking import printable, printable_json


class ExitCode(IntEnum):
    """The meaning of each exit code. Scripts and supervisors may rely on it."""

    OK = 0
    """Done, or the answer is yes."""
    FAILED = 1
    """It could not be done, or the answer is no (nothing matched, events left unsent)."""
    USAGE = 2
    """The command line itself is wrong."""
    CONFIG = 3
    """A setting, URL, driver or consumer name is wrong: trying again will not help."""
    UNAVAILABLE = 4
    """A database or broker is away, a port is taken, or another `init` or `prune` is at work: try again later."""
    TABLES = 5
    """The tables are missing or of another version: run `pillarbox init`."""
    REFUSED = 6
    """User, password or permission was refused."""
    WARNED = 7
    """`doctor`: no check fails, and one warns."""
    INTERRUPTED = 130
    """Ended by Ctrl-C."""


_BY_ERROR: Final[dict[type[errors.PillarboxError], ExitCode]] = {
    errors.ConfigError: ExitCode.CONFIG,
    errors.InvalidUrlError: ExitCode.CONFIG,
    errors.MissingDependencyError: ExitCode.CONFIG,
    errors.DeadlineTooLongError: ExitCode.CONFIG,
    errors.DuplicateRelayIdError: ExitCode.CONFIG,
    errors.BrokerMismatchError: ExitCode.CONFIG,
    errors.InvalidTablePrefixError: ExitCode.CONFIG,
    errors.InvalidHandlerError: ExitCode.CONFIG,
    errors.InvalidConsumerError: ExitCode.CONFIG,
    errors.ObjectImportError: ExitCode.CONFIG,
    errors.UnsupportedPartitioningError: ExitCode.CONFIG,
    # Before what they are kinds of.
    errors.TablesMissingError: ExitCode.TABLES,
    errors.SchemaMismatchError: ExitCode.TABLES,
    errors.AccessDeniedError: ExitCode.REFUSED,
    errors.UnorderedIdsError: ExitCode.CONFIG,
    errors.StatementRejectedError: ExitCode.FAILED,
    errors.SourceMissingError: ExitCode.FAILED,
    errors.DatabaseUnavailableError: ExitCode.UNAVAILABLE,
    errors.BrokerUnavailableError: ExitCode.UNAVAILABLE,
    errors.DeadlineExceededError: ExitCode.UNAVAILABLE,
    errors.PrometheusUnavailableError: ExitCode.UNAVAILABLE,
    errors.KafkaConnectUnavailableError: ExitCode.UNAVAILABLE,
    errors.MigrationLockedError: ExitCode.UNAVAILABLE,
    errors.PruneLockedError: ExitCode.UNAVAILABLE,
    errors.ListenError: ExitCode.UNAVAILABLE,
}


def exit_code(error: errors.PillarboxError) -> ExitCode:
    """The exit code of a command that ended with ``error``."""
    return next((code for kind, code in _BY_ERROR.items() if isinstance(error, kind)), ExitCode.FAILED)


def report(error: errors.PillarboxError, *, as_json: bool) -> ExitCode:
    """Print one sentence with code and fix on stderr; returns the exit code. At log level debug the traceback, too."""
    get_logger("pillarbox.cli").debug("%s", error, exc_info=error)
    message, fix = error.message, error.how_to_fix
    if as_json:
        text = json.dumps({"code": error.code, "message": message, "fix": fix}, ensure_ascii=only_ascii(sys.stderr))
        text = printable_json(text)
    else:
        text = f"error [{error.code}] {printable(message)}" + (f"\n  fix: {printable(fix)}" if fix else "")
    print(text, file=sys.stderr)
    return exit_code(error)
