"""Unmanaged, read-only models of Pillarbox's tables, for the ORM and the admin."""

from __future__ import annotations

from typing import Any, NoReturn

from django.db import models

from pillarbox.errors import ReadOnlyModelError


def _reject_write(*_: Any, **__: Any) -> NoReturn:
    raise ReadOnlyModelError("Pillarbox's models are read-only, because an event consists of rows in several tables.")


class _ReadOnlyQuerySet(models.QuerySet):
    update = delete = bulk_create = bulk_update = _reject_write


class _DeadLetterManager(models.Manager):
    def get_queryset(self) -> Any:
        return _ReadOnlyQuerySet(self.model, using=self._db).filter(state="DEAD")


class _EmptyManager(models.Manager):
    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class _ReadOnlyModel(models.Model):
    objects = models.Manager.from_queryset(_ReadOnlyQuerySet)()
    dumped = _EmptyManager()
    """The rows that ``dumpdata`` exports: none. ``dumpdata`` uses this manager because it is the default manager.

    A dump would be useless: the models omit some columns, so ``loaddata`` could not restore the rows.
    """

    save = delete = _reject_write

    class Meta:
        abstract = True
        managed = False
        default_manager_name = "dumped"
        default_permissions = ("view",)


class OutboxEvent(_ReadOnlyModel):
    """An event in the outbox."""

    id = models.BigIntegerField(primary_key=True)
    event_id = models.CharField(max_length=36)
    event_type = models.CharField(max_length=255)
    aggregate_type = models.CharField(max_length=255, null=True)
    aggregate_id = models.CharField(max_length=255, null=True)
    event_key = models.CharField(max_length=255, null=True)
    destination = models.CharField(max_length=255)
    routing_key = models.CharField(max_length=255, null=True)
    more_destinations = models.TextField(null=True)
    headers = models.TextField(null=True)
    payload = models.BinaryField()
    occurred_at = models.DateTimeField()

    class Meta(_ReadOnlyModel.Meta):
        db_table = "pillarbox_event"
        verbose_name = "event"

    def __str__(self) -> str:
        return f"{self.event_type} {self.event_id}"


class DeadLetter(_ReadOnlyModel):
    """A delivery that the relay has stopped retrying.

    ``id`` is the event's row ID. It is not unique, because an event can have a dead letter for each destination.
    """

    id = models.BigIntegerField(primary_key=True)
    state = models.CharField(max_length=16)
    attempts = models.SmallIntegerField()
    error = models.TextField()
    error_at = models.DateTimeField()

    objects = _DeadLetterManager()

    class Meta(_ReadOnlyModel.Meta):
        db_table = "pillarbox_parked"
        permissions = (("replay_deadletter", "Can replay dead letters"),)


class HeldKey(_ReadOnlyModel):
    """An ordering key, or a whole destination, whose later events are blocked (a "hold").

    ``id`` is the row ID of the failed event that blocks them.
    """

    id = models.BigIntegerField(primary_key=True, db_column="head_id")
    key_hash = models.BigIntegerField()
    destination = models.CharField(max_length=255)
    mode = models.CharField(max_length=16)
    since = models.DateTimeField()
    due_at = models.DateTimeField(null=True)
    reason = models.TextField()

    class Meta(_ReadOnlyModel.Meta):
        db_table = "pillarbox_hold"


class ParkedEvent(_ReadOnlyModel):
    """An event that a consumer has not finished: a dead letter (DEAD), a retry (RETRY), or an event behind one (HELD).

    ``id`` is the event ID. It is not unique, because several consumers can park the same event.
    """

    id = models.CharField("event ID", primary_key=True, max_length=100, db_column="event_id")
    consumer = models.CharField(max_length=100)
    source = models.CharField(max_length=255)
    event_type = models.CharField(max_length=255, null=True)
    message_key = models.TextField()
    state = models.CharField(max_length=16)
    attempts = models.SmallIntegerField()
    error = models.TextField()
    parked_at = models.DateTimeField()
    failed_at = models.DateTimeField(null=True)

    class Meta(_ReadOnlyModel.Meta):
        db_table = "pillarbox_inbox_parked"
        verbose_name = "parked event of a consumer"
        verbose_name_plural = "parked events of consumers"


class Overview(OutboxEvent):
    """A proxy model that gives the dashboard an entry in the admin index and its own permissions."""

    class Meta:
        proxy = True
        verbose_name_plural = "overview"
        default_permissions = ("view",)
        permissions = (("operate_outbox", "Can replay, discard, release and resolve in the dashboard"),)
