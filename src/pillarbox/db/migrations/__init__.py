"""The migrations of Pillarbox's tables. `pillarbox.db.migrations.install` runs them.

Each migration is a SQL script, such as ``sql/postgresql/0002_outbox.sql``. MariaDB uses MySQL's scripts. The two parts,
``outbox`` and ``inbox``, share one sequence of revisions. Each part records its own progress, because the inbox may be
in another database. A revision that does not change a part has no script for that part. A test rejects any file in
``sql/`` that would never run. `earlier_formats` explains the scripts ``0002_*_earlier.sql``.

These rules apply to every script:

* A released script never changes, and there is no downgrade.
* A statement ends with a semicolon and an empty line. It does not name a schema.
* A statement is safe to repeat, because MySQL commits each one and ``pillarbox init`` can be killed between two.
  Use ``IF NOT EXISTS``. MySQL lacks it for columns and indexes, and SQLite for columns, so `install` ignores
  those errors.
* The previous release must keep working on the new tables, so a new column is nullable or has a default.
* ``add`` does not check the revision, so that a forgotten migration fails no request. It therefore writes a new column
  only one release after the release that adds the column.
* A statement does not block writes while it scans or rewrites a table that can be large (see `table_locks`).
* On PostgreSQL, a script indexes an existing table only if the table is small. Otherwise the operator builds the index
  concurrently, and the script checks that it is valid. Copy the script from ``docs/internals/migrations.md``.
* It creates only tables and indexes. A view or a routine belongs to the user who created it, which breaks backups.
* The archive is never migrated, because it may not exist yet and its owner may have restructured it. Its only script,
  ``0001_archive.sql``, runs when a pruner first needs it. A column that is added to the outbox later is not archived.
"""
