"""The tables in which relays write down what operators ask."""

from typing import Any

from django.db import migrations

from ..apps import install_tables

REVISIONS = {"outbox": "0005", "inbox": "0003"}


def install(_apps: Any, editor: Any) -> None:
    install_tables(editor.connection.alias)


class Migration(migrations.Migration):
    atomic = False
    dependencies = [("pillarbox", "0001_initial")]
    operations = [migrations.RunPython(install, migrations.RunPython.noop)]
