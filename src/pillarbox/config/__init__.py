"""The settings of the command line, merged from the configuration file, the environment and the options.

Library classes such as `Outbox`, `Relay` and `Consumer` never read these settings. They only use their arguments.
"""

from pillarbox.config.loading import LoadedConfig, load, setting_keys
from pillarbox.config.models import (
    FLAGS,
    Config,
    Duration,
    LogConfig,
    OutboxConfig,
    Rate,
    RelayConfig,
    config_by_outbox,
    config_for_only_outbox,
    config_for_outbox,
    environment_variable,
    restrict_to_outbox,
)

__all__ = [
    "FLAGS",
    "Config",
    "Duration",
    "LoadedConfig",
    "LogConfig",
    "OutboxConfig",
    "Rate",
    "RelayConfig",
    "config_by_outbox",
    "config_for_only_outbox",
    "config_for_outbox",
    "environment_variable",
    "load",
    "restrict_to_outbox",
    "setting_keys",
]
