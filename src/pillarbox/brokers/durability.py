"""The rule that decides whether a destination is durable, for events and for tasks.

Each adapter lists the *risks* that a server's settings show: the ways in which it can lose a message that it has
confirmed. While a destination has a risk that the user has not accepted, its messages wait in the outbox.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from pillarbox.errors import BrokerMisconfiguredError

ACCEPT_IN_URL: Final = "To accept that sent events can be lost, add durable=no to the broker URL."


class Risk(NamedTuple):
    """A setting with which a server can lose a confirmed message, and the remedy."""

    text: str
    fix: str


class NotDurableError(BrokerMisconfiguredError):
    """A destination has risks. The relay reports this as the finding ``not-durable``."""


def require_no_risks(destination: str, risks: Iterable[Risk], how_to_accept: str = "") -> None:
    """Raise NotDurableError (PB-170) if there are risks. The message has the remedies, because the relay stores it."""
    found = list(risks)
    if found:
        problems = "; ".join(risk.text for risk in found)
        remedies = " ".join(dict.fromkeys(risk.fix for risk in found))
        raise NotDurableError(
            f"Pillarbox does not send to {destination}: {problems}. {remedies} {how_to_accept}".strip()
        )
