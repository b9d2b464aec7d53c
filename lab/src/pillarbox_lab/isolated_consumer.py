"""The consumer that the lab and the demo use. The user's configuration must not affect their results."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pillarbox import Consumer
from pillarbox.core.consumer.runtime import ConsumerRuntime
from pillarbox.support.config import Config


class _IsolatedRuntime(ConsumerRuntime):
    def merge_settings(self, arguments: Mapping[str, Any], file: object, flags: object) -> Config:
        return Config(consumer=arguments["consumer"])


class IsolatedConsumer(Consumer):
    """A `Consumer` that ignores ``pillarbox.toml`` and the environment."""

    _runtime_class = _IsolatedRuntime
