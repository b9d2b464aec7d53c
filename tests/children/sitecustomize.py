"""For the processes that tests start: a fifth of a short life would go into searching the imports for garbage."""

import atexit
import gc

gc.set_threshold(50_000)
atexit.register(gc.freeze)
