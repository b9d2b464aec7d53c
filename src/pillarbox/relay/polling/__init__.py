"""The polling store, which implements the relay's ``Store`` protocol with SQL queries on the outbox tables.

``store.py`` is the entry point. The SQL that is specific to one database is in ``mysql.py``, ``postgres.py`` and
``sqlite.py``.
"""
