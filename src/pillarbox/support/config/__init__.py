"""The settings of relays, consumers and commands, and how they are merged from their sources (`loading.py`)."""

from pillarbox.support.config.loading import load, load_in_application, setting_keys
from pillarbox.support.config.models import FLAGS, Config, OutboxConfig, environment_variable

__all__ = ["FLAGS", "Config", "OutboxConfig", "environment_variable", "load", "load_in_application", "setting_keys"]
