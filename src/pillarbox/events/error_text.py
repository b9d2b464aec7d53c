"""The text of an exception, without the payload values that validation libraries quote.

These texts are stored with dead letters and written to logs, where payload masking does not apply.
"""

from __future__ import annotations

import re
import sys
from typing import Any, Final

import msgspec

_MAX_PROBLEMS: Final = 10
_MSGSPEC_QUOTES: Final = re.compile(r"Invalid (?:enum )?value")
_PYDANTIC_QUOTES: Final = ("union_tag_invalid", "uuid_parsing", "bytes_invalid_encoding", "zoneinfo_str")
"""Pydantic error types whose message contains the input, or a part of it."""


def error_text(error: BaseException) -> str:
    """Return ``str(error)``; for a Pydantic or msgspec validation error, only the fields and what is wrong."""
    if _is_from_pydantic(error):
        return _pydantic_text(error)
    text = str(error)
    if not isinstance(error, msgspec.ValidationError):
        return text
    _, separator, path = text.rpartition(" - at `$")
    location = separator + path if separator and path.endswith("`") else ""
    if _is_from_pydantic(error.__cause__):  # a model inside a dataclass or Struct
        return _pydantic_text(error.__cause__) + location
    quoting = _MSGSPEC_QUOTES.match(text)
    return quoting[0] + location if quoting else text


def _is_from_pydantic(error: BaseException | None) -> bool:
    pydantic = sys.modules.get("pydantic_core")  # importing it would slow down applications that do not use it
    return pydantic is not None and isinstance(error, pydantic.ValidationError)


def _pydantic_text(error: Any) -> str:
    problems = []
    for problem in error.errors(include_url=False, include_input=False, include_context=False)[:_MAX_PROBLEMS]:
        message = problem["type"] if problem["type"] in _PYDANTIC_QUOTES else problem["msg"]
        problems.append(f"{'.'.join(map(str, problem['loc'])) or error.title}: {message}")
    more = error.error_count() - len(problems)
    return "; ".join(problems) + (f"; and {more} more" if more else "")
