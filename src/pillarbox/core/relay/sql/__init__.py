"""The relay's SQL: leases, reading, settling, the journal, the election, wake-ups and crash detection.

``store.py`` implements the ``Store`` protocol. The SQL that is specific to one database is in
``mysql.py``, ``postgres.py`` and ``sqlite.py``.
"""
