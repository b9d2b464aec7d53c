"""The dashboard's options, and the users who can log in to it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, get_args

from pillarbox.db.connections.credentials import Database
from pillarbox.errors import ConfigError

PayloadAudience = Literal["nobody", "operators", "everybody"]


@dataclass(frozen=True, slots=True)
class User:
    """A logged-in user of the dashboard.

    Args:
        name: The user's name, as shown in the audit log (1 to 255 characters).
        role: A "viewer" (the default) can only read. An "operator" can also perform actions, such as replaying or
            discarding dead letters.

    Raises:
        ConfigError: The name or the role is invalid (PB-001).

    Example:
        >>> def login(request):
        ...     name = request.session.get("user")
        ...     return User(name, "operator" if name in ON_CALL else "viewer") if name else None
    """

    name: str
    role: Literal["viewer", "operator"] = "viewer"

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not self.name.strip() or len(self.name) > 255:
            raise ConfigError("A user's name must have 1 to 255 characters.", fix="Return None for an anonymous user.")
        if self.role not in ("viewer", "operator"):
            raise ConfigError(f"Unknown role {self.role!r}.", fix="Choose viewer or operator.")

    @property
    def is_operator(self) -> bool:
        """True if the user is allowed to perform actions."""
        return self.role == "operator"


@dataclass(frozen=True, slots=True)
class DashboardOptions:
    """Optional settings of a dashboard.

    Args:
        name: The name shown in the header and in the browser tab. Defaults to "Pillarbox".
        inboxes: The engines or URLs of the consumers' databases. The outbox's own database is always included.
        mask: Strings to look for in the names of payload fields. The dashboard hides the value of each matching field.
            Common names, such as "password" and "email", are always masked.
        payloads: The users who can see payloads and headers, and the errors and SQL statements that can quote them:
            "nobody", "operators" (the default) or "everybody".
        trace_url: A link to your tracing tool, with the placeholder `{trace_id}`. Defaults to no link.

    Raises:
        ConfigError: An option is invalid (PB-001).

    Example:
        >>> options = DashboardOptions(
        ...     name="shop",
        ...     inboxes=["postgresql://dashboard@db/warehouse"],
        ...     mask=["customer"],
        ...     trace_url="https://jaeger.example/trace/{trace_id}",
        ... )
    """

    name: str = "Pillarbox"
    inboxes: Sequence[Database] = field(default=(), repr=False)
    mask: Sequence[str] = ()
    payloads: PayloadAudience = "operators"
    trace_url: str | None = None

    def __post_init__(self) -> None:
        for name in ("inboxes", "mask"):
            if not isinstance(getattr(self, name), (list, tuple)):
                raise ConfigError(f"The dashboard option {name} must be a list.", fix=f"Write {name}=[…].")

        if self.payloads not in get_args(PayloadAudience):
            fix = f"Choose from {', '.join(get_args(PayloadAudience))}."
            raise ConfigError(f"Invalid value {self.payloads!r} for the dashboard option payloads.", fix=fix)
        if self.trace_url is not None and not re.match(r"https?://.+\{trace_id\}", self.trace_url):
            raise ConfigError("The trace URL is invalid.", fix="Write https://HOST/trace/{trace_id}.")
