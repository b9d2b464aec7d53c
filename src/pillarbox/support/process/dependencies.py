"""Report that a dependency is missing, or has changed a private name. Only the ``private_*.py`` modules use those."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import wraps
from typing import ParamSpec, TypeVar

from pillarbox.errors import IncompatibleDependencyError, MissingDependencyError
from pillarbox.support.text.commands import shell_quote

P = ParamSpec("P")
T = TypeVar("T")


class private_api:  # noqa: N801 - it is used like a function
    """Raise IncompatibleDependencyError (PB-200) if the block or the decorated function finds a name missing.

    The block must not call the application's code, whose errors would be blamed on the library. Read an attribute
    before you assign it, because an assignment also succeeds if the library no longer uses the name.

    Args:
        library: The library's name.
        guarantee: What the private name is needed for. It completes the sentence "Pillarbox cannot ...".
    """

    def __init__(self, library: str, guarantee: str) -> None:
        self._problem = f"Pillarbox cannot {guarantee} with the installed version of {library}"

    def __enter__(self) -> None: ...

    def __exit__(self, _error_class: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, AttributeError | ImportError | KeyError | TypeError):
            raise IncompatibleDependencyError(f"{self._problem} ({type(error).__name__}: {error}).") from error

    def __call__(self, function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            try:
                return function(*args, **kwargs)
            except Exception:
                with self:  # Some of these functions run in each transaction, so only a failure pays for the block.
                    raise

        return call


def importing(framework: str) -> AbstractContextManager[None]:
    """Wrap the imports of a framework integration, to raise MissingDependencyError if the framework is missing."""
    return explain_missing_module(
        framework, needed_by=f"pillarbox.frameworks.{framework}", requirement=f"pillarbox[{framework}]"
    )


@contextmanager
def explain_missing_module(module: str, needed_by: str, requirement: str) -> Iterator[None]:
    """Raise MissingDependencyError (PB-003) if an import in the block fails because ``module`` is not installed."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] != module:
            raise
        raise MissingDependencyError(
            f"{needed_by} needs the module {error.name!r}, which is not installed.",
            fix=f"pip install {shell_quote(requirement)}",
        ) from error
