"""Servers that a command is about to make things on: what is wrong with a URL is said before anything is made."""

from __future__ import annotations


def checked_database(url: str) -> str:
    """The URL with its driver, once a connection was made. Raises what is wrong with it."""
    from sqlalchemy.exc import SQLAlchemyError

    from pillarbox.db.engines import relay_engine
    from pillarbox.db.errors import translate_error

    engine = relay_engine(url)
    try:
        engine.connect().close()
    except SQLAlchemyError as error:
        raise translate_error(error, url) from error
    finally:
        engine.dispose()
    return engine.url.render_as_string(hide_password=False)


def check_broker(url: str) -> None:
    """Open a publisher and close it. Raises what is wrong with the URL or its server."""
    from pillarbox.brokers.registry import open_publisher

    open_publisher(url).close()
