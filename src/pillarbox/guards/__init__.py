"""The checks on an application's own transactions, with SQLAlchemy and with Django. Start with ``rules.py``.

``watch_sqlalchemy.py`` and ``watch_django.py`` are the only code that listens to an application's statements. They read
each one once (``statement.py``), pass it to the rules, and record it in its transaction's `History` (``history.py``).
If the text does not show whether a statement has written, a rule asks the server (``hidden_writes.py``).

Every Django process imports ``rules.py``, so it and the modules that it imports must not import SQLAlchemy.
"""
