"""A process exits cleanly while its background threads open connections."""

import subprocess
import sys

PROGRAM = """
import os, threading, time
import pymysql
from pillarbox.db.connections.engines import relay_engine

def connect_slowly(*args, **kwargs):
    started.set()
    time.sleep(0.5)
    os._exit(42)

started, pymysql.connect = threading.Event(), connect_slowly
threading.Thread(target=relay_engine("mysql+pymysql://127.0.0.1/shop").connect, daemon=True).start()
started.wait()
"""


def test_the_exit_waits_for_a_thread_that_is_connecting_to_mysql() -> None:
    """Otherwise OpenSSL would be freed while that thread loads certificates, which causes a segmentation fault."""
    assert subprocess.run([sys.executable, "-c", PROGRAM], timeout=60, check=False).returncode == 42
