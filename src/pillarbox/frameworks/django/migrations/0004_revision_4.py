"""Migrate Pillarbox's tables to revision 4. Reversing this migration leaves them as they are."""

from django.db import migrations

from pillarbox.frameworks.django.operations import InstallRevision


class Migration(migrations.Migration):
    atomic = False  # install() opens its own transaction if the database supports transactional DDL.
    dependencies = [("pillarbox", "0003_revision_3")]
    operations = [InstallRevision(4)]
