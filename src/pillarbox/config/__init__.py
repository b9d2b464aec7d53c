"""The command line's settings: one frozen tree, filled from file, environment and flags, in this order.

Only the command line reads it. Library objects (Outbox, Relay, Consumer, …) know nothing but their arguments.
"""

from pillarbox.config.loading import Loaded, keys, load
from pillarbox.config.models import FLAGS, Config, KeepTime, LogConfig, OutboxConfig, Rate, RelayConfig, variable
from pillarbox.config.outboxes import alone, of_outbox, only_outbox

__all__ = [
    "FLAGS",
    "Config",
    "KeepTime",
    "Loaded",
    "LogConfig",
    "OutboxConfig",
    "Rate",
    "RelayConfig",
    "alone",
    "keys",
    "load",
    "of_outbox",
    "only_outbox",
    "variable",
]
