"""A process-wide switch that keeps a test run from publishing the events in the real database.

The pytest plugin and Django's ``test`` command turn the switch on.
"""

enabled = False


def is_enabled() -> bool:
    """Return whether this process runs tests."""
    from pillarbox.support.process.private_unittest import is_unittest_running  # The pytest plugin must load quickly.

    return enabled or is_unittest_running()


def enable_test_mode() -> None:
    """Tell Pillarbox that this process runs tests.

    You do not need this with pytest, ``manage.py test`` or ``unittest``. Call it if you use another test runner, or if
    ``unittest`` imports a module that starts your application before the first test runs.

    In test mode, neither `pillarbox.Pillarbox` nor Django's ``RUN_RELAY`` starts a relay, unless you pass
    ``run_relay=True`` or set ``PILLARBOX_RUN_RELAY=1``. If a test adds events through a SQLAlchemy engine other than
    the configured one, the consumers and the relay of a `Pillarbox` object switch to the test's engine.

    Example:
        In ``tests/__init__.py``:

            from pillarbox.testing import enable_test_mode

            enable_test_mode()
    """
    global enabled
    enabled = True
