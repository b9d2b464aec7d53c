"""The Django migration of the next release. It is copied into that release's package."""

from pathlib import Path

from django.db import migrations

from pillarbox.db.migrations.scripts import latest_revision
from pillarbox.frameworks.django.operations import InstallRevision

PREVIOUS = max(path.stem for path in Path(__file__).parent.glob("0*.py"))


class Migration(migrations.Migration):
    atomic = False
    dependencies = (("pillarbox", PREVIOUS),)
    operations = (InstallRevision(latest_revision()),)
