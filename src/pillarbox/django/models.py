"""Our tables for the ORM and the admin: unmanaged, and only to be read."""

from __future__ import annotations

from typing import Any, NoReturn

from django.db import models

from pillarbox.errors import ReadOnlyModelError


def _refuse(*_: Any, **__: Any) -> NoReturn:
    raise ReadOnlyModelError("Pillarbox's models can only be read: an event is more than one row.")


class _Rows(models.QuerySet):
    update = delete = bulk_create = bulk_update = _refuse


class _DeadRows(models.Manager):
    def get_queryset(self) -> Any:
        return _Rows(self.model, using=self._db).filter(state="DEAD")


class _NoRows(models.Manager):
    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class _ReadOnly(models.Model):
    objects = models.Manager.from_queryset(_Rows)()
    dumped = _NoRows()
    """``dumpdata`` reads the default manager. These models are a part of the tables only, and could not be loaded."""

    save = delete = _refuse

    class Meta:
        abstract = True
        managed = False
        default_manager_name = "dumped"
        default_permissions = ("view",)


class OutboxEvent(_ReadOnly):
    """An event as it was added."""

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

    class Meta(_ReadOnly.Meta):
        db_table = "outbox_event"
        verbose_name = "event"

    def __str__(self) -> str:
        return f"{self.event_type} {self.event_id}"


class DeadLetter(_ReadOnly):
    """An event that the relay gave up, once for each such destination. ``id`` is the event's."""

    id = models.BigIntegerField(primary_key=True)
    state = models.CharField(max_length=9)
    attempts = models.SmallIntegerField()
    error = models.TextField()
    error_at = models.DateTimeField()

    objects = _DeadRows()

    class Meta(_ReadOnly.Meta):
        db_table = "outbox_parked"
        permissions = (("replay_deadletter", "Can replay dead letters"),)


class HeldKey(_ReadOnly):
    """A key, or a whole destination, whose events wait. ``id`` is that of the event that they wait for."""

    id = models.BigIntegerField(primary_key=True, db_column="head_id")
    key_hash = models.BigIntegerField(db_column="key_hash")
    destination = models.CharField(max_length=255)
    mode = models.CharField(max_length=9)
    since = models.DateTimeField()
    due_at = models.DateTimeField(null=True)
    reason = models.TextField()

    class Meta(_ReadOnly.Meta):
        db_table = "outbox_hold"


class Overview(OutboxEvent):
    """Stands for the page in the admin's index, and has its permissions."""

    class Meta:
        proxy = True
        verbose_name_plural = "overview"
        default_permissions = ("view",)
        permissions = (("operate_outbox", "Can replay, discard, release and resolve on the page"),)
