"""Sessions that hold locks and say nothing: they wait for something else, or their client is gone."""

from __future__ import annotations

from pillarbox.doctor.check import Seen, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.i18n import gettext
from pillarbox.wording import age, counted


@check(
    "S0-11",
    title=gettext("No lock is held across the network"),
    why=gettext("Who waits for a broker or a person with rows locked makes writers and relays wait, too."),
)
def idle_locks(at: Installation) -> Seen:
    at.outbox.needs_a_server()
    silent = [one for one in at.transactions if one.silent_for >= at.options.slow]
    for one in silent[:5]:
        text = f"session {one.session} ({one.user}) holds locks and has been silent for {age(one.silent_for)}"
        yield warned(text, f"{one.kill} -- rolls it back")
    if not silent:
        yield passed(
            f"{counted(len(at.transactions), 'transaction')} with locks, none silent for {age(at.options.slow)}"
        )
