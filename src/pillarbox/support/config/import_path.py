"""Importing an object that the user specified by an import path such as `package.module:attribute`."""

from __future__ import annotations

import importlib
import re
import sys
from contextlib import nullcontext
from traceback import walk_tb
from types import ModuleType
from typing import Final

from pillarbox.errors import ObjectImportError, PillarboxError
from pillarbox.support.text.logs import allow_logging_setup

_IMPORT_PATH: Final = re.compile(r"[^\W\d][\w.]*:[^\W\d][\w.]*")

_URL_PARSERS: Final = ("urllib.parse", "sqlalchemy.engine.url", "kombu.utils.url", "pika.connection")


def is_import_path(text: str) -> bool:
    """Return whether the text is an import path rather than a URL.

    >>> is_import_path("shop.database:engine"), is_import_path("sqlite:///shop.db")
    (True, False)
    """
    return _IMPORT_PATH.fullmatch(text) is not None


def import_object(path: str) -> object:
    """Import and return the object at `module:attribute`. The working directory is searched too.

    Raises:
        ObjectImportError: The path is malformed, or the import failed (PB-051). If the module itself raises a
            `PillarboxError`, that error is propagated unchanged.
    """
    module_name, colon, attribute = path.partition(":")
    if not colon or not module_name or not attribute:
        raise ObjectImportError(f"{path!r} does not name a module and an attribute.")

    target: object = import_module(module_name)
    for name in attribute.split("."):
        try:
            target = getattr(target, name)
        except AttributeError as error:
            raise ObjectImportError(f"{module_name} has no attribute {attribute!r}.") from error

    return target


def import_module(name: str) -> ModuleType:
    """Import a user's module, with the same search path and errors as `import_object`."""
    if "" not in sys.path:
        sys.path.insert(0, "")  # Python does not put the working directory on the path of a console script.

    try:
        logging_setup = nullcontext() if name in sys.modules else allow_logging_setup()
        with logging_setup:
            return importlib.import_module(name)
    except PillarboxError:
        raise
    except Exception as error:  # The user's module can raise any exception.
        if _is_from_url_parser(error):  # Its message can quote a part of the password, without the rest of the URL.
            raise ObjectImportError(
                f"{name} cannot be imported, because it uses a malformed URL{_describe_importing_line(error)}.",
                fix="Check the URL's port and options, and percent-encode special characters in its password.",
            ) from None

        location = _describe_location(error)
        raise ObjectImportError(f"{name} cannot be imported: {type(error).__name__}: {error}{location}.") from error


def _is_from_url_parser(error: Exception) -> bool:
    modules = (frame.f_globals.get("__name__") for frame, _ in walk_tb(error.__traceback__))
    return isinstance(error, ValueError) and any(module in _URL_PARSERS for module in modules)


def _describe_importing_line(error: Exception) -> str:
    """Return the file and line of the top-level statement that was running, or an empty string."""
    location = ""
    for frame, line in walk_tb(error.__traceback__):
        if frame.f_code.co_name == "<module>":
            location = f" (at {frame.f_code.co_filename}:{line})"
    return location


def _describe_location(error: Exception) -> str:
    """Return the file and line that raised the error, or an empty string if the import system raised it."""
    *_, (frame, line) = walk_tb(error.__traceback__)
    if "importlib" in frame.f_code.co_filename:
        return ""
    return f" (at {frame.f_code.co_filename}:{line})"
