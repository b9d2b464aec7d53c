"""Programs that a careful engineer could write. Pillarbox runs them unchanged, or refuses them on purpose.

The tests of a guard show what it refuses. These show what it must not refuse. If you add a guard, add the correct
programs that come closest to it. `tests/support/correct_programs.py` lists each intended refusal, with its reason.
"""
