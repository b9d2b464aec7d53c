"""Delete or archive old events and old inbox records.

The modules of this package:

* `pruner` deletes old events in small batches.
* `background` runs the pruner in a relay.
* `selection` finds the events that can be deleted safely.
* `consumer_delays` extends the retention period while a consumer is behind, for the destinations in its `routes`.
* `archive` copies events to archive tables, or loads them for the application's own archive function.
* `inbox_pruner` deletes old inbox records, and the records of completed calls to external services.
* `inbox_selection` and `redelivery` find out whether the database or the broker can still repeat an event.
* `inbox_schedule` lets a consumer's processes take turns at pruning. `core/consumer/threads/pruning.py` uses it.
* `policy` limits the load on the database.
* `lock` lets only one pruner run at a time.
"""
