"""Run pytest with Python for Windows under Wine."""

import pytest

from services.layout import Layout
from tests.support.wine import PYTHON, install_prefix, run_in_wine, running_wine

FILES = ["platforms/test_portable.py", "unit/lab/test_lab_processes.py", "unit/lab/test_reservations.py"]


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("postgres_url", "kafka_url")
def test_the_portable_tests_pass_with_python_for_windows() -> None:
    command = [*PYTHON, "-m", "pytest", "-v", "-p", "no:cacheprovider", "-m", "", *(f"tests/{name}" for name in FILES)]
    with running_wine(install_prefix()) as environment:
        environment["PILLARBOX_REQUIRE_SERVICES"] = "1"
        environment["WINEDLLOVERRIDES"] = "mountmgr.sys=d"  # With this driver, os.stat() takes four times as long.
        log = Layout.of_checkout().path("log") / "wine-tests.log"
        log.unlink(missing_ok=True)
        run_in_wine(command, environment, log, seconds=1200)
    assert b"platform win32" in log.read_bytes()
