"""The doctor's checks and verdicts."""

from collections.abc import Iterator

from docs_build.reference.descriptions import member_description, require
from docs_build.reference.markdown import prose, table
from pillarbox.ops.doctor import Verdict
from pillarbox.ops.doctor.runner import CHECKS


def generate() -> Iterator[str]:
    yield table(("Verdict", "Meaning"), [(f"`{verdict}`", member_description(verdict)) for verdict in Verdict])
    for check in CHECKS:
        yield f"## {check.name}"
        yield f"**{prose(require(check.title, check.name))}.** {prose(require(check.why, check.name))}"
        yield "How it checks: " + prose(" ".join(require(check.function.__doc__, check.name).split()))
