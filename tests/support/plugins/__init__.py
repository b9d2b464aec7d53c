"""The pytest plugins that `tests/conftest.py` loads. They select the tests and provide the servers."""
