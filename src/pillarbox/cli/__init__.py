"""The `pillarbox` command line. `app.py` lists the commands, and `commands/` implements them."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pillarbox.cli.command import Application

__all__ = ["main"]


def main(
    arguments: Sequence[str] | None = None, application: Application | None = None, name: str | None = None
) -> None:
    """Run a command and exit with its exit code.

    A `PillarboxError` is printed with its code and suggested fix, without a traceback.

    Args:
        arguments: The command line, without the program name. Defaults to `sys.argv[1:]`.
        application: Settings and consumers provided by the host application, such as a Django project.
        name: The program name to show in help texts and in suggested commands.
    """
    from pillarbox.cli.exit_codes import ExitCode, report_error
    from pillarbox.cli.logs import restore_logging
    from pillarbox.cli.output import discard_stdout, is_disk_full_on_stdout, prepare_streams
    from pillarbox.errors import PillarboxError
    from pillarbox.support.text.commands import OPTIONS, PROGRAM

    arguments = list(sys.argv[1:] if arguments is None else arguments)
    prepare_streams()
    program = PROGRAM.set(name or "pillarbox")
    options = OPTIONS.set(())

    try:
        from typer.main import get_command

        from pillarbox.cli.app import make_app

        try:
            command_name = next(iter(arguments), None)
            with restore_logging():
                # Calling the Typer object itself would replace the application's sys.excepthook.
                root_command = get_command(make_app(command_name))
                root_command(arguments, prog_name=name, obj=application)
        finally:
            sys.stdout.flush()  # Flush here, where a write error can still be reported.
    except BrokenPipeError:  # The reader closed the pipe, as `| head` does.
        discard_stdout()
        sys.exit(ExitCode.FAILED)
    except OSError as error:
        if not is_disk_full_on_stdout(error):
            raise

        discard_stdout()
        print(f"error: the output cannot be written: {error.strerror}", file=sys.stderr)
        sys.exit(ExitCode.FAILED)
    except PillarboxError as error:
        sys.exit(report_error(error, as_json="--json" in arguments))
    except KeyboardInterrupt:
        sys.exit(ExitCode.INTERRUPTED)
    except Exception as error:  # noqa: BLE001 - Python's traceback would print passwords and control characters
        from pillarbox.support.text.logs import safe_traceback

        print(f"error: unexpected {type(error).__name__}\n{safe_traceback(error)}", file=sys.stderr)
        sys.exit(ExitCode.FAILED)
    finally:
        PROGRAM.reset(program)
        OPTIONS.reset(options)
