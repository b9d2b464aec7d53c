"""The base class of every group of settings, and the limits that the groups share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic.functional_validators import ModelWrapValidatorHandler  # pydantic 2.10.0 does not export it

from pillarbox.errors import ConfigError

LOADING: Final = "loading"
"""The validation context of `load`, which reports an invalid value itself, together with the value's origin."""

Seconds = Annotated[float, Field(gt=0, le=86_400, allow_inf_nan=False)]


class Section(BaseModel):
    """Immutable settings. ``model_fields_set`` tells the values that the caller passed from the defaults."""

    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True, defer_build=True)

    @field_validator("*", mode="before")
    @classmethod
    def _refuse_boolean_as_number(cls, value: object, info: ValidationInfo) -> object:
        """Reject true and false for a setting that is not a boolean.

        Pydantic would convert `handler_timeout = true` to one second, and `keep = false` to no retention at all.
        """
        if isinstance(value, bool) and info.field_name and cls.model_fields[info.field_name].annotation is not bool:
            raise ValueError("It cannot be true or false")
        return value

    @model_validator(mode="wrap")
    @classmethod
    def _raise_config_error(
        cls, values: object, handler: ModelWrapValidatorHandler[Self], info: ValidationInfo
    ) -> Self:
        try:
            return handler(values)
        except ValidationError as error:
            if info.context == LOADING:
                raise

            key, problem, value = explain(error)
            # Only a number is shown, because any other value may contain a secret.
            shown = f" (got {value})" if isinstance(value, int | float) else ""
            setting = f"{cls.__name__}.{key}" if key else cls.__name__
            raise ConfigError(f"Invalid setting `{setting}`: {problem}{shown}.", fix="Correct the argument.") from error


def explain(error: ValidationError) -> tuple[str, str, object]:
    """Return the dotted key of the first invalid setting, what is wrong with it, and its value."""
    first = error.errors(include_url=False)[0]
    key = ".".join(map(str, first["loc"]))
    problem = first["msg"].removeprefix("Value error, ")
    return key, problem, first["input"]


def describe_settings(values: Mapping[str, object]) -> str:
    """Format settings for the log, as in `workers=8, lease=30`."""
    return ", ".join(f"{name}={value}".removesuffix(".0") for name, value in values.items())
