"""The full tables, the scenario and the meter of `tests/integration/db/test_rows_read.py`."""
