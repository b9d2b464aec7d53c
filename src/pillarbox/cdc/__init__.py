"""Change data capture (CDC): publish events from the database's transaction log instead of polling a table.

Either one relay reads the log, or a Debezium connector replaces the relays (see :mod:`.debezium`).

======================  ===========================================================================
:mod:`.store`           The relay's store for the log, and the choice between it and polling.
:mod:`.reader`          Reads, verifies, buffers and checkpoints events.
:mod:`.buffer`          The background thread that reads ahead, and the events waiting in memory.
:mod:`.verification`    Checks the log against the event table, in both directions.
:mod:`.state`           Stores the checkpoint and the published ranges in the database.
:mod:`.switching`       Switches between polling and the log, and recovers from a lost position.
:mod:`.interface`       The protocols that :mod:`.postgres` and :mod:`.mysql` implement.
:mod:`.sources`         Selects the implementation for a database, and reports the log's status.
======================  ===========================================================================
"""
