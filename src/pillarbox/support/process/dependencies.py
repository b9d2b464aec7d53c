"""Report that a dependency has changed a private name. Only the ``private_*.py`` modules use such names."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from pillarbox.errors import IncompatibleDependencyError


@contextmanager
def private_api(library: str, guarantee: str) -> Iterator[None]:
    """Raise IncompatibleDependencyError (PB-200) if the block or the decorated function finds a name missing.

    The block must not call the application's code, whose errors would be blamed on the library. Read an attribute
    before you assign it, because an assignment also succeeds if the library no longer uses the name.

    Args:
        library: The library's name.
        guarantee: What the private name is needed for. It completes the sentence "Pillarbox cannot ...".
    """
    try:
        yield
    except (AttributeError, ImportError, KeyError, TypeError) as error:
        raise IncompatibleDependencyError(
            f"Pillarbox cannot {guarantee} with the installed version of {library} ({type(error).__name__}: {error})."
        ) from error
