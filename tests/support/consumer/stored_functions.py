"""A stored function that writes, although the query that calls it looks like a read."""

from collections.abc import Iterator
from contextlib import contextmanager

from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_harness import effect


@contextmanager
def writing_function(engine: Engine) -> Iterator[str]:
    """Yield a query that adds the note "function" to the harness's table."""
    write = f"INSERT INTO {effect.name} (event_id, note) VALUES ('', 'function')"
    if engine.name == "postgresql":
        definition = f"RETURNS int LANGUAGE sql AS $$ {write}; SELECT 1 $$"
    else:
        definition = f"RETURNS int DETERMINISTIC MODIFIES SQL DATA BEGIN {write}; RETURN 1; END"

    with engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE FUNCTION add_note() {definition}")
    try:
        yield "SELECT add_note()"
    finally:
        with engine.begin() as connection:
            connection.exec_driver_sql("DROP FUNCTION add_note")
