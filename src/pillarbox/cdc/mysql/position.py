"""Where a reader of the binary log stands: file and offset on the same server, GTIDs on any other."""

from __future__ import annotations

import json
import struct
from typing import NamedTuple

from sqlalchemy import Connection

from pillarbox.db.raw_sql import fetch


class Position(NamedTuple):
    """``born``: when the file was begun, which tells it from one of the same name after a RESET; 0 for not known.

    ``gtids``: transactions that are all before the offset, though maybe not all of those; empty without GTIDs.
    """

    server: str
    file: str
    born: int
    offset: int
    gtids: str

    @classmethod
    def parse(cls, text: str) -> Position:
        """From what is stored."""
        return cls(**json.loads(text))

    def __str__(self) -> str:
        return json.dumps(self._asdict())


def as_number(file: str, offset: int) -> int:
    """Places in one server's log, so that they compare.

    >>> as_number("binlog.000010", 4) > as_number("binlog.000009", 2**32)
    True
    """
    return int(file.rpartition(".")[2] or 0) << 48 | offset


def is_mariadb(connection: Connection) -> bool:
    """A URL does not tell."""
    return bool(getattr(connection.dialect, "is_mariadb", False))


def binlog_status(connection: Connection) -> tuple[str, int, str, str]:
    """Return the current file, its size, binlog-do-db and binlog-ignore-db. All are empty if the binary log is off."""
    renamed = not is_mariadb(connection) and (connection.dialect.server_version_info or ()) >= (8, 2)
    rows = fetch(connection, "SHOW BINARY LOG STATUS" if renamed else "SHOW MASTER STATUS")
    file, size, included, ignored, *_ = rows[0] if rows else ("", 0, "", "")
    return file, size, included or "", ignored or ""


def current(connection: Connection) -> Position:
    """The end of the log. GTIDs are asked for first: so none of them is behind the offset."""
    if is_mariadb(connection):
        facts = "@@server_id, @@gtid_binlog_pos"
    else:
        facts = "@@server_uuid, IF(@@gtid_mode = 'ON', @@global.gtid_executed, '')"
    ((server, gtids),) = fetch(connection, f"SELECT {facts}")
    file, offset, *_ = binlog_status(connection)
    return Position(str(server), file, 0, offset, gtids.replace("\n", ""))


def encoded(gtids: str) -> bytes:
    """Encode a GTID set such as ``uuid:1-5:7:tag:1-2,uuid:1-3`` for COM_BINLOG_DUMP_GTID.

    A set with tags needs the format of MySQL 8.3 and newer. Older servers have no tags.
    """
    intervals: dict[tuple[str, str], list[bytes]] = {}
    for server in gtids.split(","):
        uuid, *parts = server.strip().split(":")
        tag = ""
        for part in parts:
            if part[0].isdigit():
                first, _, last = part.partition("-")
                intervals.setdefault((uuid, tag), []).append(struct.pack("<QQ", int(first), int(last or first) + 1))
            else:
                tag = part
    has_tags = any(tag for _, tag in intervals)
    data = struct.pack("<Q", 1 << 56 | len(intervals) << 8 | 1 if has_tags else len(intervals))
    for (uuid, tag), packed in intervals.items():
        data += bytes.fromhex(uuid.replace("-", ""))
        if has_tags:
            data += bytes([len(tag) << 1]) + tag.encode()  # a tag has at most 32 characters
        data += struct.pack("<Q", len(packed)) + b"".join(packed)
    return data
