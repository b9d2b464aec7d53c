"""Delete or archive old events and old inbox records.

=====================  =======================================================================
:mod:`.pruner`         Deletes old events in small batches.
:mod:`.selection`      Finds the events that can be deleted safely.
:mod:`.archive`        Copies events to archive tables, or loads them for an archive function.
:mod:`.partitions`     Drops whole table partitions.
:mod:`.inbox_pruner`   Deletes old inbox records and completed external effects.
:mod:`.policy`         Defines retention periods and limits the load on the database.
:mod:`.lock`           Lets only one pruner run at a time.
=====================  =======================================================================
"""
