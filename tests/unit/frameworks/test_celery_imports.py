"""The Celery integration needs no client for a broker or backend that the application does not use."""

import subprocess
import sys

PROGRAM = """
import sys

sys.modules["redis"] = None  # Importing it now fails.

import pillarbox.frameworks.celery
import pillarbox.frameworks.django.celery
"""


def test_the_celery_integration_can_be_imported_without_redis_py() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)

    assert result.returncode == 0, result.stderr
