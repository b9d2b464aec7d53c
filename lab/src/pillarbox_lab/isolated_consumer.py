"""The consumer that the lab and the demo use. The user's configuration must not affect their results."""

from __future__ import annotations

from pillarbox.config import Config
from pillarbox.consumer import Consumer
from pillarbox.consumer.runtime import ConsumerRuntime


class _IsolatedRuntime(ConsumerRuntime):
    def load_config(self) -> Config:
        return Config()


class IsolatedConsumer(Consumer):
    """A `Consumer` that ignores ``pillarbox.toml`` and the environment."""

    _runtime_class = _IsolatedRuntime
