"""A log in one SQLite file, used by the embedded publisher and consumer; below both, and knowing neither."""

from pillarbox.embedded.log import DEFAULT_PARTITIONS, EmbeddedLog
from pillarbox.embedded.records import NewRecord, Position, Record
from pillarbox.embedded.url import EmbeddedUrl, parse_embedded_url

__all__ = [
    "DEFAULT_PARTITIONS",
    "EmbeddedLog",
    "EmbeddedUrl",
    "NewRecord",
    "Position",
    "Record",
    "parse_embedded_url",
]
