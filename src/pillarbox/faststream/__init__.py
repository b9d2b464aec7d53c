"""FastStream: publish in a transaction, and apply each event once (docs/frameworks/faststream.md)."""

from pillarbox.brokers.registry import importing

with importing("faststream"):
    from pillarbox.faststream.publishing import BrokerOutbox
    from pillarbox.faststream.subscribing import once

__all__ = ["BrokerOutbox", "once"]
