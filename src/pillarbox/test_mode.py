"""A process-wide switch that keeps a test run from publishing the events in the real database.

Production code only reads the switch. The pytest plugin and Django's ``test`` command turn it on.
"""

enabled = False


def enable_test_mode() -> None:
    """Tell Pillarbox that this process runs tests. Call this yourself only under plain ``unittest``.

    The pytest plugin and ``manage.py test`` call it for you. In test mode, neither :class:`pillarbox.Pillarbox` nor
    Django's ``RUN_RELAY`` starts a relay, unless you pass ``run_relay=True`` or set ``PILLARBOX_RUN_RELAY=1``. The
    consumers and the relay of a ``Pillarbox`` object switch to the engine that the test uses to add events.

    Example:
        In ``tests/__init__.py``::

            from pillarbox.testing import enable_test_mode

            enable_test_mode()
    """
    global enabled
    enabled = True
