"""The layouts, the rows and the comparison of `tests/acceptance/test_layouts.py`."""
