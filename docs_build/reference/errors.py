"""Every error code, from the exception classes."""

from collections.abc import Iterator

import pillarbox.errors
import pillarbox_lab.errors
from docs_build.reference.descriptions import docstring
from docs_build.reference.markdown import heading, prose, table
from pillarbox.cli.exit_codes import exit_code
from pillarbox.errors import PillarboxError


def error_classes() -> list[type[PillarboxError]]:
    """Return the exception classes that have their own code, ordered by code."""
    classes = {
        value
        for module in (pillarbox.errors, pillarbox_lab.errors)
        for value in vars(module).values()
        if isinstance(value, type) and issubclass(value, PillarboxError) and _has_own_code(value)
    }
    return sorted(classes, key=lambda error: error.code)


def generate() -> Iterator[str]:
    bases = [base for base in PillarboxError.__subclasses__() if _is_public(base)]
    yield table(("Base class", "Description"), [(f"`{base.__name__}`", docstring(base)) for base in bases])
    for error in error_classes():
        yield heading(f"{error.code} {error.__name__}", error.code.lower())
        yield prose(docstring(error))
        yield f"**Fix:** {prose(error.fix) or 'The error message says what to change.'}"

        public_class = next(filter(_is_public, error.__mro__))
        status = exit_code(error.__new__(error)).value
        yield f"Catch it as {_link(public_class)}. [Exit code](cli.md#exit-codes): {status}."


def _has_own_code(error: type[PillarboxError]) -> bool:
    return error.code != getattr(error.__base__, "code", error.code)


def _is_public(error: type) -> bool:
    return error.__name__ in pillarbox.errors.__all__


def _link(error: type) -> str:
    return f"[`{error.__name__}`](api/errors.md#pillarbox.errors.{error.__name__})"
