"""The model that gives the dashboard an entry in Django's admin, and its permissions."""

from __future__ import annotations

from typing import Any

from django.db import models


class _EmptyManager(models.Manager):
    """Runs no query, so that ``dumpdata`` and other code that reads all models work without a table."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class Dashboard(models.Model):
    """A model without a table. Database routers also receive it, to choose the default database for events."""

    id = models.BigIntegerField(primary_key=True)

    objects = _EmptyManager()

    class Meta:
        managed = False
        base_manager_name = "objects"  # for `dumpdata --all`
        verbose_name_plural = "dashboard"
        default_permissions = ("view",)
        permissions = (("operate_dashboard", "Can perform actions in the dashboard"),)
