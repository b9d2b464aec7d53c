"""FastStream: publish in a transaction, and apply each event once (docs/frameworks/faststream.md)."""

from ..publish.clients import importing

with importing("faststream"):
    from .publishing import BrokerOutbox
    from .subscribing import once

__all__ = ["BrokerOutbox", "once"]
