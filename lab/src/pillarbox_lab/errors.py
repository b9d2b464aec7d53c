"""The exceptions that only the lab raises."""

from pillarbox.errors import FaultInjectionError


class LabError(FaultInjectionError, code="PB-100"):
    """`pillarbox lab`, the fault-testing tool, cannot run here or would have to change something it did not create."""

    fix = "Resolve the problem in the message. The lab has changed only what it created itself."


class ProxyClosedError(FaultInjectionError, code="PB-110"):
    """A `FaultProxy`, which breaks network connections in tests, is closed or does not respond."""

    fix = "Use the proxy inside its `with` block, or before calling close()."


class DemoFailedError(FaultInjectionError, code="PB-060"):
    """The demo's processes did not finish their work in time."""

    fix = "Read the log that the message quotes. On a slow machine, run the demo with fewer --orders."
