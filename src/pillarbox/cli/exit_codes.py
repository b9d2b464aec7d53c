"""Exit codes, and how a failed command reports its error."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from pillarbox import errors
from pillarbox.cli.output import print_json, print_lines, wrap
from pillarbox.support.text.commands import adapt_commands
from pillarbox.support.text.logs import get_logger


class ExitCode(IntEnum):
    """The exit codes of all commands. Scripts and process supervisors can rely on them."""

    OK = 0
    """The command succeeded."""
    FAILED = 1
    """The command failed or had a negative result: for example, nothing matched or events remain unpublished."""
    USAGE = 2
    """The command line is invalid."""
    CONFIG = 3
    """A setting, URL, driver or consumer name is invalid. Retrying will not help."""
    UNAVAILABLE = 4
    """A server is unavailable, a port is in use, a consumer is paused, or `init` or `prune` is running. Retry later."""
    TABLES = 5
    """The tables are missing or have a different version. Run `pillarbox init`."""
    REFUSED = 6
    """Authentication failed, or the user lacks a privilege."""
    WARNED = 7
    """`doctor` or `debezium check` only warned, or a command such as `trace` or `pause` could not verify its result."""
    INTERRUPTED = 130
    """The command was interrupted with Ctrl-C."""


# The first match wins, so subclasses must come before their base classes.
_EXIT_CODE_BY_ERROR: Final[dict[type[errors.PillarboxError], ExitCode]] = {
    errors.InvalidHandlerError: ExitCode.CONFIG,
    errors.InvalidConsumerError: ExitCode.CONFIG,
    errors.TablesMissingError: ExitCode.TABLES,
    errors.SchemaMismatchError: ExitCode.TABLES,
    errors.AccessDeniedError: ExitCode.REFUSED,
    errors.CopiedDatabaseError: ExitCode.CONFIG,
    errors.UnorderedIdsError: ExitCode.CONFIG,
    errors.LogMisconfiguredError: ExitCode.CONFIG,
    errors.PublisherMismatchError: ExitCode.CONFIG,
    errors.BrokerMisconfiguredError: ExitCode.CONFIG,
    errors.UnsuitableSourceError: ExitCode.CONFIG,
    errors.DatabaseUnavailableError: ExitCode.UNAVAILABLE,
    errors.BrokerUnavailableError: ExitCode.UNAVAILABLE,
    errors.DeadlineExceededError: ExitCode.UNAVAILABLE,
    errors.PrometheusUnavailableError: ExitCode.UNAVAILABLE,
    errors.KafkaConnectUnavailableError: ExitCode.UNAVAILABLE,
    errors.PruneLockedError: ExitCode.UNAVAILABLE,
    errors.ListenError: ExitCode.UNAVAILABLE,
    errors.SetupError: ExitCode.CONFIG,
}


def exit_code(error: errors.PillarboxError) -> ExitCode:
    for error_class, code in _EXIT_CODE_BY_ERROR.items():
        if isinstance(error, error_class):
            return code
    return ExitCode.FAILED


def error_to_json(error: errors.PillarboxError) -> dict[str, str]:
    return {"code": error.code, "message": error.message, "fix": error.fix}


def render_error(error: errors.PillarboxError, *, stderr: bool = False) -> list[str]:
    lines = wrap(f"[{error.code}] {error.message}", "error ", stderr=stderr)
    if error.fix:
        lines += wrap(adapt_commands(error.fix), "  fix: ", stderr=stderr)
    return lines


def report_error(error: errors.PillarboxError, *, as_json: bool) -> ExitCode:
    """Print the error's PB code, message and fix on stderr, log the traceback at DEBUG, and return the exit code."""
    get_logger("pillarbox.cli").debug("%s", error, exc_info=error)
    if as_json:
        print_json(error_to_json(error), stderr=True)
    else:
        print_lines(render_error(error, stderr=True), stderr=True)
    return exit_code(error)
