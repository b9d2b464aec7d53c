"""The retry policy, as the doctor's own settings have it."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import Seen, built_in, check, warned
from pillarbox.doctor.installation import Installation
from pillarbox.i18n import gettext
from pillarbox.wording import age

_ENDLESS: Final = 86_400


@check(
    "S0-16",
    "S4-6",
    title=gettext("Retries back off, scatter and end"),
    why=gettext("Retries in step overrun a broker that recovers, and endless ones hold a key for ever."),
)
def retry(at: Installation) -> Seen:
    policy = at.config.relay.retry
    yield built_in(
        f"by the settings here: pauses of {policy.base:g} to {policy.cap:g} s, {policy.max_attempts:,} attempts"
    )
    if not policy.jitter:
        yield warned("relay.retry.jitter is off", "export PILLARBOX_RELAY__RETRY__JITTER=true")
    if policy.base == policy.cap:
        yield warned("the pauses do not grow", "export PILLARBOX_RELAY__RETRY__BASE=1 PILLARBOX_RELAY__RETRY__CAP=60")
    if (longest := policy.max_attempts * policy.cap) > _ENDLESS:
        yield warned(f"an event may be tried for {age(longest)}", "export PILLARBOX_RELAY__RETRY__MAX_ATTEMPTS=10")
