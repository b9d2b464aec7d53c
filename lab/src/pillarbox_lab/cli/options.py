"""Options that several lab commands share."""

from __future__ import annotations

from typing import Annotated

from pillarbox.cli.options import option

LabDatabase = Annotated[
    str | None, option("--database URL", "The server on which to create pillarbox_lab_* databases.")
]
LabBroker = Annotated[
    str | None,
    option("--broker URL", "The kafka:// or amqp:// broker on which to create pillarbox_lab_* destinations."),
]
KafkaAddressMap = Annotated[
    str | None,
    option(
        "--kafka-address-map LIST", "An ADVERTISED=REAL address pair per Kafka broker. Network faults on Kafka need it."
    ),
]
