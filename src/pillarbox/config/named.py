"""Importing what the user named as ``package.module:attribute``."""

from __future__ import annotations

import importlib
import re
import sys
from typing import Final

from pillarbox.errors import ObjectImportError, PillarboxError

_NAME: Final = re.compile(r"[^\W\d][\w.]*:[^\W\d][\w.]*")


def is_name(text: str) -> bool:
    """Whether it reads like one, and not like a URL.

    >>> is_name("shop.database:engine"), is_name("sqlite:///shop.db")
    (True, False)
    """
    return _NAME.fullmatch(text) is not None


def load_named(name: str) -> object:
    """The object at ``name``; modules are also looked for in the working directory.

    Raises ObjectImportError (PB-051) with what went wrong. A PillarboxError raised by the module itself passes as it is.
    """
    module_name, colon, path = name.partition(":")
    if not colon or not module_name or not path:
        raise ObjectImportError(f"{name!r} does not name a module and an attribute.")
    if "" not in sys.path:
        sys.path.insert(0, "")  # a console script does not have the working directory on its path
    found: object = _module(module_name)
    for part in path.split("."):
        try:
            found = getattr(found, part)
        except AttributeError as error:
            raise ObjectImportError(f"{module_name} has no attribute {path!r}.") from error
    return found


def _module(name: str) -> object:
    try:
        return importlib.import_module(name)
    except PillarboxError:
        raise
    except Exception as error:  # a user's module may raise anything; the sentence carries it
        place = _innermost(error)
        raise ObjectImportError(f"{name} cannot be imported: {type(error).__name__}: {error}{place}.") from error


def _innermost(error: Exception) -> str:
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None or "importlib" in trace.tb_frame.f_code.co_filename:
        return ""
    return f" (at {trace.tb_frame.f_code.co_filename}:{trace.tb_lineno})"
