"""Runs an operator's command against a test's database and broker."""

import io
from contextlib import redirect_stdout, suppress
from unittest.mock import patch

from pillarbox.cli import main
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness


def run_command(harness: ConsumerHarness, *arguments: str) -> str:
    """Return the command's output, whatever its exit code is."""
    database, broker = harness.database.url.render_as_string(hide_password=False), str(harness.under_test.broker)
    argv = ["pillarbox", *arguments, "--database", database, "--broker", broker]
    with patch("sys.argv", argv), redirect_stdout(io.StringIO()) as output, suppress(SystemExit):
        main()
    assert output.getvalue()
    return output.getvalue()
