"""Create Pillarbox's tables. Reversing this migration keeps them, because they may contain unpublished events."""

from typing import Any

from django.db import migrations, models

from pillarbox.frameworks.django.operations import InstallRevision


def create_unmanaged_model(
    name: str, table: str, primary_key: models.Field | None = None, **options: Any
) -> migrations.CreateModel:
    """Declare an unmanaged model. Only its primary key is listed, because Django does not migrate its fields.

    The manager named `dumped` is only a placeholder here. The real one, in `models.py`, returns no rows. Because
    `dumpdata` reads through the default manager, making `dumped` the default keeps these tables out of dumps.
    """
    options |= {"db_table": table, "managed": False, "default_permissions": ("view",), "default_manager_name": "dumped"}
    primary_key_field = ("id", primary_key or models.BigIntegerField(primary_key=True, serialize=False))
    return migrations.CreateModel(name, [primary_key_field], options, managers=[("dumped", models.Manager())])


class Migration(migrations.Migration):
    initial = True
    atomic = False  # install() opens its own transaction if the database supports transactional DDL.

    operations = [
        InstallRevision(1),
        create_unmanaged_model("OutboxEvent", "pillarbox_event", verbose_name="event"),
        create_unmanaged_model(
            "DeadLetter", "pillarbox_parked", permissions=(("replay_deadletter", "Can replay dead letters"),)
        ),
        create_unmanaged_model("HeldKey", "pillarbox_hold"),
        create_unmanaged_model(
            "ParkedEvent",
            "pillarbox_inbox_parked",
            models.CharField("event ID", primary_key=True, serialize=False, max_length=100, db_column="event_id"),
            verbose_name="parked event of a consumer",
            verbose_name_plural="parked events of consumers",
        ),
        migrations.CreateModel(
            name="Overview",
            fields=[],
            bases=("pillarbox.outboxevent",),
            managers=[("dumped", models.Manager())],
            options={
                "proxy": True,
                "verbose_name_plural": "overview",
                "default_permissions": ("view",),
                "permissions": (("operate_outbox", "Can replay, discard, release and resolve in the dashboard"),),
                "indexes": [],
                "constraints": [],
            },
        ),
    ]
