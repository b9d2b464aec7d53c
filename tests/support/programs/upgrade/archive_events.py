"""Archive every event as a pruner would, and print the number of rows in each archive table."""

import os

from sqlalchemy import create_engine, select

from pillarbox.core.retention.sql.archive import copy_to_archive, create_archive
from pillarbox.db.schema import outbox_archive, outbox_archive_delivery, outbox_event

with create_engine(os.environ["DATABASE_URL"]).begin() as connection:
    create_archive(connection)
    copy_to_archive(connection, connection.scalars(select(outbox_event.c.id)).all())
    for table in (outbox_archive, outbox_archive_delivery):
        print(len(connection.execute(select(table)).all()))  # This fails if a declared column does not exist.
