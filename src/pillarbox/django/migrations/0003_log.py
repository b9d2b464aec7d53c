"""The column and tables that reading the database log needs."""

from typing import Any

from django.db import migrations

from pillarbox.django.apps import install_tables

REVISIONS = {"outbox": "0006", "inbox": "0003"}


def install(_apps: Any, editor: Any) -> None:
    install_tables(editor.connection.alias)


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("pillarbox", "0002_facts")]
    operations = [migrations.RunPython(install, migrations.RunPython.noop)]
