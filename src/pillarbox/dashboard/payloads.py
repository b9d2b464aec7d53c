"""What strangers wrote, made safe to look at. Pure."""

from __future__ import annotations

import json
import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from pydantic_core import from_json

from pillarbox.masking import MASK, mask_url

MASKED: Final = (
    *("passw", "passphrase", "pwd", "secret", "token", "apikey", "accesskey", "privatekey", "credential"),
    *("authorization", "cookie", "session", "card", "cvv", "cvc", "iban", "email", "phone", "mobile", "address"),
    *("birth", "passport", "密码", "手机", "身份证"),
)
"""Parts of field names whose values are always hidden."""

MOST: Final = 4_000
_MOST_OF_VALUE: Final = 200
_SPACES: Final = "\n\u00a0\u3000"
_NAME_IN_TEXT: Final = re.compile(r"""([\w-]{1,60})[\\"' ]{0,8}[:=>]""")
_TRACE: Final = re.compile(r'"traceparent": ?"[0-9a-f]{2}-([0-9a-f]{32})-')


def harmless(text: str) -> str:
    r"""Cut, with control characters and changes of direction spelt out.

    >>> print(harmless("gpj.\u202eexe\x1b"))
    gpj.\u202eexe\x1b
    """
    cut = text if len(text) <= MOST else f"{text[:MOST]}…"
    return cut if cut.isprintable() else "".join(c if c.isprintable() or c in _SPACES else ascii(c)[1:-1] for c in cut)


def masked(data: bytes | str, more: Sequence[str] = ()) -> str | None:
    """A JSON object or array, or the beginning of one, laid out. None for anything else: it has no fields to mask.

    >>> print(masked(b'{"E-Mail": ["ann@example.org"], "note": "cut he'))
    {
      "E-Mail": "***",
      "note": "cut he"
    }
    """
    text = data.decode(errors="ignore") if isinstance(data, bytes) else data
    try:
        value = from_json(text[:MOST], allow_partial="trailing-strings")
    except ValueError:
        return None
    names = [_plain(one) for one in (*MASKED, *more)]
    return json.dumps(_hide(value, names), indent=2, ensure_ascii=False) if isinstance(value, (dict, list)) else None


def trace_id(headers: str | None) -> str | None:
    found = _TRACE.search(headers or "")
    return found[1] if found else None


def _hide(value: object, names: Sequence[str]) -> object:
    if isinstance(value, dict):
        label = f"{value.get('name', '')} {value.get('key', '')}"  # {"name": "token", "value": …}
        return {
            name: MASK if _secret(name + label * (name == "value"), names) else _hide(one, names)
            for name, one in value.items()
        }
    if isinstance(value, list):
        return [_hide(one, names) for one in value]
    if isinstance(value, str):  # it may hold fields itself: JSON, XML, a query
        value = value if len(value) <= _MOST_OF_VALUE else f"{mask_url(value)[:_MOST_OF_VALUE]}…"
        return MASK if any(_secret(one, names) for one in _NAME_IN_TEXT.findall(value)) else mask_url(value)
    return value


def _secret(name: str, names: Sequence[str]) -> bool:
    plain = _plain(name)
    return any(one in plain for one in names)


def _plain(name: str) -> str:
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKC", name).casefold()))
