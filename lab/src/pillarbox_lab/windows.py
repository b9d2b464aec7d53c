"""The failure windows that the lab tests, in the order in which reports show them.

A *window* is a gap between two steps in which a fault can leave the database and the broker inconsistent. W4 and
W4r occur while consuming, and all other windows occur while sending. In the name of W3r, "settled" means that
the relay has recorded the broker's confirmation in the outbox.
"""

from __future__ import annotations

from typing import Final

from pillarbox.support.text.i18n import gettext
from pillarbox_lab.model import Window

WINDOWS: Final = (
    Window(
        "W1",
        gettext("confirmed, then rolled back"),
        gettext("The broker confirms the message, and then the database transaction rolls back."),
    ),
    Window(
        "W2",
        gettext("crash after commit"),
        gettext("The database commits, and the process crashes before it sends the message."),
    ),
    Window(
        "W3",
        gettext("broker confirmation lost"),
        gettext("The broker stores the message, but its confirmation never reaches the sender."),
    ),
    Window(
        "W3r",
        gettext("confirmed, not settled"),
        gettext("The relay receives the broker's confirmation, and crashes before it records it in the outbox."),
    ),
    Window(
        "B1",
        gettext("inserted, not committed"),
        gettext("The process crashes after its INSERT and before it sends COMMIT."),
    ),
    Window(
        "B2",
        gettext("commit response lost"),
        gettext("The database commits, but its response never reaches the process."),
    ),
    Window(
        "B3",
        gettext("lease lost while sending"),
        gettext("A relay pauses after it reads events, and resumes after another relay has taken over its work."),
    ),
    Window(
        "B4",
        gettext("second commit fails"),
        gettext("The database commits, and then the broker's transaction fails to commit."),
    ),
    Window(
        "B5",
        gettext("application down for too long"),
        gettext(
            "The database commits, the process crashes, and it stays down until the broker stops checking the "
            "transaction's state."
        ),
    ),
    Window(
        "W4",
        gettext("applied, not acknowledged"),
        gettext("The consumer crashes between committing its work and acknowledging the message, in either order."),
        side="consuming",
    ),
    Window(
        "W4r",
        gettext("concurrent duplicates"),
        gettext("Two consumers handle the same event at the same time, before either has committed."),
        side="consuming",
    ),
)


def get_window(id_: str) -> Window:
    """Return the window with this ID. Raises KeyError if there is none."""
    return {candidate.id: candidate for candidate in WINDOWS}[id_]
