"""Errors of the fault injection tools for tests."""

from pillarbox.errors.base import PillarboxError


class FaultInjectionError(PillarboxError):
    """The base class for errors in the fault injection tools."""


class FaultPointNotReachedError(FaultInjectionError, code="PB-111"):
    """A test injected a fault at a named place in the code (a fault point), but the code never reached that place."""

    fix = (
        "Check the point's name against pillarbox.testing.FAULT_POINTS, and check that the code in the block reaches "
        "it."
    )
