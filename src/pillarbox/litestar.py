"""Litestar: ``Litestar(plugins=[PillarboxPlugin(pillarbox)])``."""

from __future__ import annotations

from contextlib import AsyncExitStack

from pillarbox.application import Pillarbox
from pillarbox.brokers.registry import importing

with importing("litestar"):
    from litestar.config.app import AppConfig
    from litestar.di import Provide
    from litestar.plugins import InitPluginProtocol


class PillarboxPlugin(InitPluginProtocol):
    """Runs the relay while the application lives, and gives handlers the dependency ``pillarbox``."""

    def __init__(self, pillarbox: Pillarbox) -> None:
        self._pillarbox = pillarbox

    def on_app_init(self, app_config: AppConfig) -> AppConfig:
        running = AsyncExitStack()

        async def start() -> None:
            await running.enter_async_context(self._pillarbox.lifespan())

        app_config.on_startup.append(start)  # after all lifespans: one of them may make the tables
        app_config.on_shutdown.insert(0, running.aclose)
        app_config.dependencies.setdefault("pillarbox", Provide(lambda: self._pillarbox, sync_to_thread=False))
        app_config.signature_namespace["Pillarbox"] = Pillarbox
        return app_config
