"""The values of the settings `database` and `broker`: text in a file or a variable, and also objects in code."""

from __future__ import annotations

from datetime import date, time
from typing import Annotated, Any

from pydantic import AfterValidator, Field, WithJsonSchema

from pillarbox.support.text.masking import mask_whole_url


def is_database(value: object) -> bool:
    """Return whether the value is an Engine, an AsyncEngine or a SQLAlchemy URL object."""
    from sqlalchemy import URL, Engine

    return isinstance(value, (Engine, URL)) or hasattr(value, "sync_engine")


def describe_location(value: object) -> str:
    """Return the URL of a database or broker with its secrets masked, or the type of an object that has no URL.

    >>> describe_location("amqp://app:secret@queue"), describe_location(print)
    ('amqp://app:***@queue', '<builtin_function_or_method>')
    """
    url: Any = getattr(value, "url", value)
    if hasattr(url, "render_as_string"):
        url = url.render_as_string(hide_password=False)
    return mask_whole_url(url) if isinstance(url, str) else f"<{type(value).__name__}>"


def _check_database(value: object) -> object:
    if not (value is None or isinstance(value, str) or callable(value) or is_database(value)):
        raise ValueError("It must be a URL or an engine")
    return value


def _check_broker(value: object) -> object:
    """Reject the types that a TOML file can contain by mistake. An object's methods are checked where it is used."""
    if isinstance(value, (int, float, list, dict, date, time)):
        raise ValueError("It must be a URL or a publisher")
    return value


_TEXT = WithJsonSchema({"type": "string"})

DatabaseSetting = Annotated[object, Field(repr=False), AfterValidator(_check_database), _TEXT]
"""A URL, an import path, an engine, or a function that returns a URL or an engine."""

BrokerSetting = Annotated[object, Field(repr=False), AfterValidator(_check_broker), _TEXT]
"""A URL or an import path (both may have options), a publisher, or a consumer's broker object."""
