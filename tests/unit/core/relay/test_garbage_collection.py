"""The relay's process collects garbage less often than Python's default."""

import subprocess
import sys


def test_relay_process_frees_reference_cycles_despite_reduced_garbage_collection() -> None:
    script = """
import threading, weakref
from pillarbox.support.process.memory_limit import tuned_memory_management
class Lost: pass
with tuned_memory_management():
    freed, lost = threading.Event(), Lost()
    lost.parts = [[lost] for _ in range(1_000)]
    weakref.finalize(lost, freed.set)
    del lost
    assert freed.wait(30)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)
