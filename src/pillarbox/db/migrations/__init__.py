"""The migrations of Pillarbox's tables. `pillarbox.db.migrations.install` runs them.

Each migration is a SQL script, ``sql/DIALECT/REVISION_PART.sql``. MariaDB uses MySQL's scripts. The outbox and the
inbox share one sequence of revisions. Each part records its own progress, because the inbox may be in another database.
A revision that does not change a part has no script for that part.

These rules apply to every script:

* A released script never changes, and there is no downgrade.
* A statement ends with a semicolon and an empty line. It does not name a schema.
* A statement is safe to repeat, because MySQL commits each one and ``pillarbox init`` can be killed between two.
  Use ``IF NOT EXISTS``. MySQL lacks it for columns and indexes, and SQLite for columns, so `install` ignores
  those errors.
* The previous release must keep working on the new tables, so a new column is nullable or has a default.
* A statement does not scan or rewrite a table that can be large, because ``add`` may be waiting (see `table_locks`).
* It creates only tables and indexes. A view or a routine belongs to the user who created it, which breaks backups.
* ``0001_archive.sql`` runs only when a pruner first needs the archive. A script that changes the archive must
  therefore create it first.
"""
