"""The database's log as the source of events. To the relay it is one more store.

==================  ====================================================================================
:mod:`.source`      what a kind of server has to offer; ``postgres/`` and ``mysql/`` do
:mod:`.feed`        the thread that reads and decodes, and stops when nobody takes its events
:mod:`.admission`   which of them are to be sent: those that a reader of the table would see
:mod:`.buffer`      the ready table, in memory
:mod:`.audit`       whether the log has left anything out
:mod:`.state`       the position, ranges, and events that move into the tables: all under the fence
:mod:`.reader`      these parts together, for as long as one relay owns all partitions
:mod:`.store`       the ports.Store that follows the outbox's mode
:mod:`.switching`   from polling to the log and back, and a new start after a lost position
:mod:`.recovery`    runs that new start in the background of a relay
==================  ====================================================================================
"""
