"""``watch_django.py`` watches ``callproc()``."""


def watch_procedures(*_: object, **_options: object) -> None:
    """Do nothing, because `watch_connection` does this."""
