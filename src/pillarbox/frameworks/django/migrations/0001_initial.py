"""Create Pillarbox's tables. Reversing this migration keeps them, because they may contain unpublished events."""

from django.db import migrations, models

from pillarbox.frameworks.django.operations import InstallRevision


class Migration(migrations.Migration):
    initial = True
    atomic = False  # install() opens its own transaction if the database supports transactional DDL.

    operations = [
        InstallRevision(1),
        migrations.CreateModel(
            name="Dashboard",
            fields=[("id", models.BigIntegerField(primary_key=True, serialize=False))],
            options={
                "managed": False,
                "base_manager_name": "objects",
                "verbose_name_plural": "dashboard",
                "default_permissions": ("view",),
                "permissions": (("operate_dashboard", "Can perform actions in the dashboard"),),
            },
        ),
    ]
