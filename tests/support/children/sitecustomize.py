"""Reduce garbage collection in the tests' child processes, where it would take a fifth of their run time."""

import atexit
import gc

gc.set_threshold(50_000)
atexit.register(gc.freeze)
