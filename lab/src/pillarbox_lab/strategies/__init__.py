"""The sending strategies that the lab compares: small programs, each with the faults to inject into it."""

from __future__ import annotations

from typing import Final

from pillarbox_lab.strategies.direct import DIRECT_STRATEGIES
from pillarbox_lab.strategies.half_message import HALF_MESSAGE
from pillarbox_lab.strategies.outbox import OUTBOX_DEBEZIUM, OUTBOX_POLLING
from pillarbox_lab.strategies.strategy import Strategy

STRATEGIES: Final = (*DIRECT_STRATEGIES, OUTBOX_POLLING, OUTBOX_DEBEZIUM, HALF_MESSAGE)
"""All sending strategies, in the order in which reports show them."""

STRATEGY_BY_ID: Final[dict[str, Strategy]] = {strategy.id: strategy for strategy in STRATEGIES}
