"""The Litestar plugin, which runs the relay together with the application."""

from __future__ import annotations

from contextlib import AsyncExitStack

from pillarbox.application import Pillarbox
from pillarbox.brokers.registry import importing

with importing("litestar"):
    from litestar.config.app import AppConfig
    from litestar.di import Provide
    from litestar.plugins import InitPluginProtocol


__all__ = ["PillarboxPlugin"]


class PillarboxPlugin(InitPluginProtocol):
    """Runs the relay while the application is running, and provides the dependency ``pillarbox`` to route handlers.

    Args:
        pillarbox: The application's :class:`pillarbox.Pillarbox` object.

    Example:
        >>> from litestar import Litestar
        >>> pillarbox = Pillarbox("sqlite:///shop.db", broker="embedded:log.db")
        >>> app = Litestar(plugins=[PillarboxPlugin(pillarbox)])
    """

    def __init__(self, pillarbox: Pillarbox) -> None:
        self._pillarbox = pillarbox

    def on_app_init(self, app_config: AppConfig) -> AppConfig:
        """Register the startup and shutdown hooks and the dependency. Litestar calls this method.

        Args:
            app_config: The application's configuration.

        Returns:
            The same configuration, modified.
        """
        running = AsyncExitStack()

        async def start() -> None:
            await running.enter_async_context(self._pillarbox.lifespan())

        app_config.on_startup.append(start)  # Runs after all lifespans, one of which may create the tables.
        app_config.on_shutdown.insert(0, running.aclose)
        app_config.dependencies.setdefault("pillarbox", Provide(lambda: self._pillarbox, sync_to_thread=False))
        app_config.signature_namespace["Pillarbox"] = Pillarbox
        return app_config
