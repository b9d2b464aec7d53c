"""Check that the servers are reachable before a command creates anything on them."""

from __future__ import annotations


def check_database(url: str) -> str:
    """Connect to the database once, and return its URL with the driver filled in. Raises if the connection fails."""
    from sqlalchemy.exc import SQLAlchemyError

    from pillarbox.db.connections.engines import create_own_engine
    from pillarbox.db.error_translation import translate_error

    engine = create_own_engine(url)
    try:
        engine.connect().close()
    except SQLAlchemyError as error:
        raise translate_error(error, url) from error
    finally:
        engine.dispose()

    return engine.url.render_as_string(hide_password=False)


def check_broker(url: str) -> None:
    """Open and close a publisher. Raises if the URL is invalid or the broker is unreachable."""
    from pillarbox_lab.brokers import open_publisher

    open_publisher(url).close()
