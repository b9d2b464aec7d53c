"""Room for connections, which relays and the application share."""

from __future__ import annotations

from typing import Final

from pillarbox.doctor.check import Seen, built_in, check, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.doctor.sql import settings
from pillarbox.i18n import gettext

_CROWDED: Final = 0.8


@check(
    "S0-14",
    title=gettext("Relays leave room for the application"),
    why=gettext("When the server is out of connections, requests fail and no new relay can take over."),
)
def connections(at: Installation) -> Seen:
    yield built_in("a relay has its own threads and its own small pool")
    if at.outbox.kind == "sqlite":
        return
    used, most = at.outbox.ask(settings.connections)
    text = f"{used:,} of {most:,} connections are in use"
    restart = " -- and restart the server" if at.outbox.kind == "postgresql" else ""
    yield (
        passed(text)
        if used < most * _CROWDED
        else warned(text, at.outbox.setting("max_connections", 2 * most) + restart)
    )
