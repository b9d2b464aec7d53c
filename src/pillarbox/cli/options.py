"""The options that several commands take, spelled once. A None was not given: file and environment decide."""

from __future__ import annotations

import getpass
import os
import re
import socket
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Any, Final

import typer


def option(spelled: str, help: str, **more: Any) -> Any:  # noqa: A002
    """``option("--keep TIME", "How long …")``: its name, what stands for the value, what it does; more as for Typer."""
    name, _, value = spelled.partition(" ")
    return typer.Option(name, metavar=value or None, help=help, **more)


# Where, and with which settings -----------------------------------------------------------------------------------

Database = Annotated[
    str | None,
    option(
        "--database URL",
        "Database URL. Better in PILLARBOX_DATABASE or the file: a password on a command line shows in `ps`.",
    ),
]
Broker = Annotated[
    str | None, option("--broker URL", "Broker URL: kafka://, amqp://, amqps://, nats://, embedded:///path.")
]
TablePrefix = Annotated[
    str | None, option("--table-prefix TEXT", "What the names of the outbox's tables begin with, e.g. shop_.")
]
OutboxName = Annotated[str | None, option("--outbox NAME", "The outbox that the settings file has as [outboxes.NAME].")]
ConfigFile = Annotated[
    Path | None, option("--config FILE", "Settings file (default: PILLARBOX_CONFIG, else pillarbox.toml).")
]
AsJson = Annotated[bool, option("--json", "Print one JSON object; errors too, on stderr.")]

LabDatabase = Annotated[str | None, option("--database URL", "A server to make pillarbox_lab_ databases on.")]
LabBroker = Annotated[str | None, option("--broker URL", "kafka:// or amqp://, for pillarbox_lab_ topics and queues.")]
KafkaVia = Annotated[
    str | None, option("--kafka-via LIST", "ADVERTISED=REAL of each broker: lose Kafka's answers, too.")
]

# Settings that have an option, by their names with `__` for the dot -----------------------------------------------

LOG: Final = {
    "log__level": Annotated[str | None, option("--log-level LEVEL", "debug, info (default), warning or error.")],
    "log__json_lines": Annotated[bool | None, option("--log-json", "Log JSON lines instead of text.")],
}
RELAY: Final = {
    "relay__id": Annotated[
        str | None, option("--relay-id NAME", "Name of this relay, unique (default: host-pid-random).")
    ],
    "relay__on_failure": Annotated[
        str | None, option("--on-failure WHAT", "Later events of a key: hold (default) or skip the failed.")
    ],
    "relay__source": Annotated[
        str | None, option("--source WHAT", "polling or log (default: auto, as `init --source` has set it).")
    ],
    "relay__batch": Annotated[
        int | None, option("--batch N", "Events read at once (default 2000; 8000 from the log).")
    ],
    "relay__lease": Annotated[
        float | None, option("--lease SECONDS", "How long a dead relay's events wait (default 60).")
    ],
    "relay__broker_deadline": Annotated[
        float | None, option("--broker-deadline SECONDS", "For an acknowledgement; below lease / 2 (default 20).")
    ],
    "relay__stop_deadline": Annotated[
        float | None, option("--stop-deadline SECONDS", "To finish after SIGTERM or Ctrl-C (default 25).")
    ],
    "relay__http": Annotated[str | None, option("--http HOST:PORT", "Answer /health, /ready and /metrics there.")],
    "relay__processes": Annotated[int | None, option("--processes N", "Processes that share the work (default 1).")],
    "relay__listen": Annotated[bool | None, option("--listen", "PostgreSQL: be woken by Outbox(notify=True).")],
}
RETENTION: Final = {
    "retention__keep": Annotated[
        str | None, option("--keep TIME", "How long sent events stay: 7d, 12h, 90m (default 7d).")
    ],
    "retention__keep_dead": Annotated[
        str | None, option("--keep-dead TIME", "Remove dead and discarded events, too, after this time.")
    ],
    "retention__rate": Annotated[
        str | None, option("--rate N/s", "At most so many events a second (default: no limit).")
    ],
    "retention__batch": Annotated[int | None, option("--batch N", "Events in one transaction.")],
    "retention__archive": Annotated[
        str | None,
        option("--archive table|MODULE:FUNCTION", "Copy events to tables, or hand them to a function."),
    ],
}

# Which events, and who decides about them -------------------------------------------------------------------------

EventType = Annotated[str | None, option("--type NAME", "Only events of this type.")]
Destination = Annotated[str | None, option("--destination NAME", "Only for this topic or exchange.")]
ErrorText = Annotated[str | None, option("--error TEXT", "Only those whose error contains this text.")]
Key = Annotated[str | None, option("--key KEY", "Only for this ordering key.")]
Since = Annotated[
    str | None, option("--since TIME", "Only events recorded since then: 90m, 2d, or 2026-03-01T14:00 (UTC).")
]
ReconcileFile = Annotated[Path | None, option("--file FILE", "Those in this file of `reconcile --out`.")]
Limit = Annotated[int, option("--limit N", "At most so many.", min=1, max=10_000)]
DryRun = Annotated[bool, option("--dry-run", "Only count, and change nothing.")]
Yes = Annotated[bool, option("--yes", "Do not ask; needed where nobody can answer.")]
Reason = Annotated[str, option("--reason TEXT", "Why, for the record.")]


def _or_user_at_host(value: str) -> str:
    if value:
        return value
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # a container's user without an entry in passwd
        user = f"uid-{os.getuid()}" if hasattr(os, "getuid") else "unknown"
    return f"{user}@{socket.gethostname()}"


By = Annotated[str, option("--by NAME", "Who, for the record (default: user@host).", callback=_or_user_at_host)]


def positive_seconds(value: float | None) -> float | None:
    """Callback of an option: refuses what is no length of time, NaN and a century included."""
    if value is not None and not 0 < value <= 86_400:
        raise typer.BadParameter(f"{value:g} is not between 0 and 86400 seconds")
    return value


Inboxes = Annotated[
    list[str] | None, option("--inbox URL", "A further database with the inbox of consumers; repeatable.")
]


def when(text: str, name: str) -> datetime | timedelta:
    """The value of the option ``name``: how long ago, or a moment in ISO 8601, in UTC unless it names its zone."""
    units = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days", "w": "weeks"}
    try:
        if found := re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?([smhdw])", text):
            return min(timedelta(**{units[found[2]]: float(found[1])}), timedelta(days=50 * 365))
        moment = datetime.fromisoformat(text)
    except (ValueError, OverflowError) as error:
        raise typer.BadParameter(f"{text!r} is not like 90m, 2d or 2026-03-01T14:00", param_hint=name) from error
    if not 1971 <= moment.year <= 9000:
        raise typer.BadParameter(f"no event is of the year {moment.year}", param_hint=name)
    return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)
