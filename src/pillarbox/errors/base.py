"""The base classes of Pillarbox's exceptions and warnings."""

from __future__ import annotations

from typing import ClassVar

from pillarbox.support.text.masking import mask_text


class PillarboxError(Exception):
    """The base class of every exception that Pillarbox raises.

    Args:
        message: What happened. Credentials in URLs are masked.
        fix: What the user should do. Defaults to the ``fix`` of the class.

    Attributes:
        code: The stable error code, such as ``"PB-006"``.
        message: The masked message, without the code and the fix.
        fix: What the user should do, or an empty string.

    Example:
        >>> try:
        ...     raise ConfigError("Unknown setting `relay.bacth`.", fix="Use `relay.batch`.")
        ... except PillarboxError as error:
        ...     print(error)
        [PB-001] Unknown setting `relay.bacth`. Fix: Use `relay.batch`.
    """

    code: ClassVar[str] = "PB-000"
    fix: str = ""

    def __init_subclass__(cls, code: str = "", **kwargs: object) -> None:
        super().__init_subclass__(**kwargs)
        cls.code = code or cls.code

    def __init__(self, message: str, *, fix: str | None = None) -> None:
        message = mask_text(message)  # The message may quote a URL from a server, a driver or an event.
        super().__init__(message)
        self.message = message
        if fix is not None:
            self.fix = fix

    def __str__(self) -> str:
        fix = f" Fix: {self.fix}" if self.fix else ""
        return f"[{self.code}] {self.message}{fix}"

    def __reduce__(self) -> tuple[object, ...]:
        """Unpickle without calling ``__init__``, whose parameters differ between the subclasses."""
        return _restore_error, (type(self), self.args), vars(self)


def _restore_error(error_class: type[PillarboxError], args: tuple[object, ...]) -> PillarboxError:
    error = error_class.__new__(error_class)
    error.args = args
    return error


class PillarboxWarning(UserWarning):
    """Warns about a setup that works but is untested, or that will stop working."""
