"""Change data capture (CDC): publish events from the database's transaction log instead of polling a table.

The log is read by a single relay, or by a Debezium connector that replaces the relays (see `debezium`).

These terms are used throughout the package:

* A *checkpoint* is the stored log position at which the next reader starts.
* A *key hash* is the hash of an event's ordering key. It determines the event's partition.
* A *range* is a row of ``outbox_receipt_range``. It records a run of consecutive row IDs as published.
* A *recovery* runs when the log can no longer be read from the checkpoint. It inserts ready rows for all unpublished
  events, and continues reading from the log's current position.
* A *log source* is the class that accesses the log of one kind of database. In contrast, the ``source`` *setting*
  chooses between polling and the log.

======================  ===========================================================================
`store`           The interface through which the relay gets events, from the log or by polling.
`reader`          Reads, verifies, buffers and checkpoints events.
`buffer`          The background thread that reads ahead, and the events waiting in memory.
`verification`    Detects events that are only in the log or only in the event table.
`state`           Stores the checkpoint and the published ranges in the database.
`switching`       Switches between polling and the log, and recovers from a lost position.
`interface`       The protocols that `postgres` and `mysql` implement.
`sources`         Selects the implementation for a database, and reports the log's status.
======================  ===========================================================================
"""
