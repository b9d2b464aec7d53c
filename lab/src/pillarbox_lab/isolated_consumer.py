"""The consumer that the lab and the demo use. The user's configuration must not affect their results."""

from __future__ import annotations

from pillarbox.core.consumer import Consumer
from pillarbox.core.consumer.runtime import ConsumerRuntime
from pillarbox.support.config import Config


class _IsolatedRuntime(ConsumerRuntime):
    def load_config(self) -> Config:
        return Config()


class IsolatedConsumer(Consumer):
    """A `Consumer` that ignores ``pillarbox.toml`` and the environment."""

    _runtime_class = _IsolatedRuntime
