"""What other applications write to a MySQL server neither stops the log reader nor fills its memory."""

import tracemalloc
from contextlib import closing

import pytest

from pillarbox.cdc import state
from pillarbox.cdc.sources import get_log_source
from tests.integration.cdc.world import World
from tests.waiting import wait_until

SIZE = 20_000_000  # more than one packet of the MySQL protocol
RANDOM = f"REPEAT(RANDOM_BYTES(1000), {SIZE // 1000})"
INCOMPRESSIBLE = f"AES_ENCRYPT({RANDOM}, 'key', '0123456789abcdef')"
COMPRESS = "SET binlog_transaction_compression = ON, block_encryption_mode = 'aes-128-cbc'"


@pytest.mark.parametrize("database_name", ["mysql"], indirect=True)
@pytest.mark.parametrize(
    ("setting", "value"),
    [
        pytest.param("DO 0", RANDOM, id="row"),
        pytest.param("SET binlog_format = 'STATEMENT'", None, id="statement"),
        pytest.param("SET binlog_rows_query_log_events = ON", None, id="rows-query", marks=pytest.mark.long),
        pytest.param(COMPRESS, RANDOM, id="compressed-to-a-small-event"),
        pytest.param(COMPRESS, INCOMPRESSIBLE, id="compressed-to-a-large-event"),
    ],
)
def test_a_large_write_to_another_table_is_skipped_without_being_buffered(
    world: World, setting: str, value: str | None
) -> None:
    world.add()
    world.sql(
        "CREATE TABLE documents (body LONGBLOB)", setting, f"INSERT documents SET body = {value or repr('x' * SIZE)}"
    )
    world.app.dispose()
    world.add()
    with world.engine.connect() as connection:
        stored = state.read_log_state(connection)
        stream = get_log_source(world.engine).open(connection, stored.slot, stored.log_position)
    payloads: list[bytes] = []

    def has_read_both() -> bool:
        for _ in range(100):
            payloads.extend(event.message.payload for event in stream.read(0.001).events)
        return len(payloads) == 2

    tracemalloc.start()
    try:
        with closing(stream):
            wait_until(has_read_both)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert payloads == [b"1", b"2"]
    assert peak < SIZE / 4
