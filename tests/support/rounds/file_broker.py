"""A fake broker that several processes share. Each message is appended to a file with a single write."""

import json
import os
from collections import Counter
from pathlib import Path

from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.message import Message
from tests.support.rounds.broker import Arrival
from tests.support.rounds.writers import OCCURRED_AT


class FileBroker:
    """The multi-process version of ``broker.Broker``. Offsets are byte positions in the file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._faults_stopped_file = path.with_suffix(".calm")
        self._file = os.open(path, os.O_APPEND | os.O_WRONLY | os.O_CREAT)

    @property
    def faults_stopped(self) -> bool:
        return self._faults_stopped_file.exists()

    def stop_faults(self) -> None:
        self._faults_stopped_file.touch()

    def store(self, relay: str, message: Message) -> Confirmed:
        line_length = self._write("arrived", message, relay)
        return Confirmed(0, os.lseek(self._file, 0, os.SEEK_CUR) - line_length)

    def fail(self, message: Message) -> None:
        self._write("failed", message, "")

    def count(self, fault: str) -> None:
        line = json.dumps(["fault", fault]).encode() + b"\n"
        assert os.write(self._file, line) == len(line)

    @property
    def arrivals(self) -> list[Arrival]:
        return [
            Arrival(
                relay,
                Message(event_id, "t", 1, None, None, key, OCCURRED_AT, None, "text/plain", b"", destination, None),
                offset,
            )
            for offset, (kind, relay, event_id, key, destination) in self._lines(5)
            if kind == "arrived"
        ]

    @property
    def failed(self) -> set[tuple[str, str]]:
        return {
            (event_id, destination) for _, (kind, _, event_id, _, destination) in self._lines(5) if kind == "failed"
        }

    @property
    def faults(self) -> Counter[str]:
        return Counter(fault for _, (_, fault) in self._lines(2))

    def close(self) -> None:
        os.close(self._file)

    def _write(self, kind: str, message: Message, relay: str) -> int:
        line = json.dumps([kind, relay, message.event_id, message.key, message.destination]).encode() + b"\n"
        assert os.write(self._file, line) == len(line)
        return len(line)

    def _lines(self, field_count: int) -> list[tuple[int, list[str]]]:
        records: list[tuple[int, list[str]]] = []
        offset = 0
        for line in self.path.read_bytes().splitlines(keepends=True):
            values = json.loads(line)
            if len(values) == field_count:
                records.append((offset, values))
            offset += len(line)
        return records
