"""Create and drop the databases for one run of an example."""

from sqlalchemy import NullPool, create_engine, make_url, text


def fresh_database(server: str, name: str) -> str:
    """Create an empty database on the server, replacing any with the same name, and return its URL."""
    drop_database(server, name)
    _execute(server, f"CREATE DATABASE {name}")
    return make_url(server).set(database=name).render_as_string(hide_password=False)


def drop_database(server: str, name: str) -> None:
    """Drop the database if it exists."""
    force = " WITH (FORCE)" if make_url(server).get_backend_name() == "postgresql" else ""
    _execute(server, f"DROP DATABASE IF EXISTS {name}{force}")


def _execute(server: str, sql: str) -> None:
    engine = create_engine(server, isolation_level="AUTOCOMMIT", poolclass=NullPool)
    with engine.connect() as connection:
        connection.execute(text(sql))
