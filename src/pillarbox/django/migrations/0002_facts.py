"""The tables in which relays write down what operators ask, and the permissions of the page."""

from typing import Any

from django.db import migrations, models

from pillarbox.django.apps import install_tables

REVISIONS = {"outbox": "0005", "inbox": "0003"}


def install(_apps: Any, editor: Any) -> None:
    install_tables(editor.connection.alias)


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("pillarbox", "0001_initial")]
    operations = [
        migrations.RunPython(install, migrations.RunPython.noop),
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
