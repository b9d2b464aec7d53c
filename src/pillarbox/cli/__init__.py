"""The command line: the argument tree in ``app.py``, one file per command, exit codes in ``exit_codes.py``."""

from __future__ import annotations

import atexit
import gc
import sys

__all__ = ["main"]


def main() -> None:
    """Entry point of ``pillarbox``. Every PillarboxError ends as one sentence with code and fix, without traceback."""
    from ..errors import PillarboxError
    from .exit_codes import ExitCode, report
    from .output import check_streams, forget_output, is_about_output

    check_streams()
    if sys.argv[1:2] == ["status"]:
        # Probes run it all day, and a quarter of its time would go into searching what it has imported for garbage.
        gc.set_threshold(50_000)
        atexit.register(gc.freeze)
    try:
        from .app import make_app

        try:
            make_app(next(iter(sys.argv[1:]), None))()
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
        sys.exit(report(error, as_json="--json" in sys.argv))
    except KeyboardInterrupt:
        sys.exit(ExitCode.INTERRUPTED)
