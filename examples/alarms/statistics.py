"""Counts alarms by device, in batches: ``pillarbox consume examples.alarms.statistics:consumer``."""

from collections import Counter

from sqlalchemy.dialects.mysql import insert
from sqlalchemy.orm import Session

from pillarbox import Consumer, ConsumerSettings, Received

from . import settings
from .events import AlarmChanged
from .tables import totals

consumer = Consumer(
    settings.named("statistics"),
    database=settings.engine(),
    broker=settings.kafka(),
    sources=[settings.named("alarms")],
    broker_options=settings.MEMBER,
    settings=ConsumerSettings(batch=500),
)


@consumer.on_batch(AlarmChanged)
def count(events: list[Received[AlarmChanged]], session: Session) -> None:
    """Adding is not idempotent. It need not be: the inbox has taken out of the batch what was counted before."""
    counted = Counter((one.payload.device, one.payload.state) for one in events)
    new = insert(totals).values([(device, state, times) for (device, state), times in sorted(counted.items())])
    session.execute(new.on_duplicate_key_update(times=totals.c.times + new.inserted.times))
