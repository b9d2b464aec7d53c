"""The tables. The way back drops nothing: they may hold events that are not sent."""

from typing import Any

from django.db import migrations, models

from pillarbox.django.apps import install_tables

REVISIONS = {"outbox": "1", "inbox": "1"}
"""A release with newer ones needs another migration that calls ``install_tables``; a test sees to it."""


def install(_apps: Any, editor: Any) -> None:
    install_tables(editor.connection.alias)


def unmanaged(name: str, table: str, **options: Any) -> migrations.CreateModel:
    """Django keeps no history of such a model's fields."""
    options |= {"db_table": table, "managed": False, "default_permissions": ("view",), "default_manager_name": "dumped"}
    key = ("id", models.BigIntegerField(primary_key=True, serialize=False))
    return migrations.CreateModel(name, [key], options, managers=[("dumped", models.Manager())])


class Migration(migrations.Migration):
    initial = True
    atomic = False  # install has its own transaction, where the server has any for DDL

    operations = [
        migrations.RunPython(install, migrations.RunPython.noop),
        unmanaged("OutboxEvent", "outbox_event", verbose_name="event"),
        unmanaged("DeadLetter", "outbox_parked", permissions=(("replay_deadletter", "Can replay dead letters"),)),
        unmanaged("HeldKey", "outbox_hold"),
        migrations.CreateModel(
            name="Overview",
            fields=[],
            bases=("pillarbox.outboxevent",),
            managers=[("dumped", models.Manager())],
            options={
                "proxy": True,
                "verbose_name_plural": "overview",
                "default_permissions": ("view",),
                "permissions": (("operate_outbox", "Can replay, discard, release and resolve on the page"),),
                "indexes": [],
                "constraints": [],
            },
        ),
    ]
