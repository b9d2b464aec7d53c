"""The command line: the argument tree in ``app.py``, one file per command, exit codes in ``exit_codes.py``."""

from __future__ import annotations

import atexit
import gc
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pillarbox.cli.command import Application

__all__ = ["main"]


def main(
    arguments: Sequence[str] | None = None, application: Application | None = None, name: str | None = None
) -> None:
    """Entry point of ``pillarbox``. Every PillarboxError ends as one sentence with code and fix, without traceback."""
    from pillarbox.cli.exit_codes import ExitCode, report
    from pillarbox.cli.output import check_streams, forget_output, is_about_output
    from pillarbox.errors import PillarboxError

    arguments = list(sys.argv[1:] if arguments is None else arguments)
    check_streams()
    if sys.argv[1:2] == ["status"]:
        # Probes run it all day, and a quarter of its time would go into searching what it has imported for garbage.
        gc.set_threshold(300_000)
        atexit.register(gc.freeze)
        os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")  # or it reads the metadata of each installed package
    try:
        from pillarbox.cli.app import make_app

        try:
            make_app(next(iter(arguments), None))(arguments, prog_name=name, obj=application)
        finally:
            sys.stdout.flush()  # what Python still has of the result, while a failure can be told
    except BrokenPipeError:  # the reader had enough, as in `| head`
        forget_output()
        sys.exit(ExitCode.FAILED)
    except OSError as error:
        if not is_about_output(error):
            raise
        forget_output()
        print(f"error: the output cannot be written: {error.strerror}", file=sys.stderr)
        sys.exit(ExitCode.FAILED)
    except PillarboxError as error:
        sys.exit(report(error, as_json="--json" in arguments))
    except KeyboardInterrupt:
        sys.exit(ExitCode.INTERRUPTED)
    except Exception as error:  # noqa: BLE001 - Python would print the exception's message unescaped
        from pillarbox.logs import safe_traceback

        print(f"error: unexpected {type(error).__name__}\n{safe_traceback(error)}", file=sys.stderr)
        sys.exit(ExitCode.FAILED)
