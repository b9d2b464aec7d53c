"""The exceptions that only the lab raises."""

from pillarbox.errors import FaultInjectionError


class DemoFailedError(FaultInjectionError, code="PB-060"):
    """The demo's processes did not finish their work in time."""

    fix = "Read the log that the message quotes. On a slow machine, run the demo with fewer --orders."
