"""docs/errors.md matches the exception classes in errors.py."""

import inspect
import re

import pytest

from pillarbox import errors
from pillarbox.errors import PillarboxError
from pillarbox_lab import errors as lab_errors
from tests.paths import ROOT

TEXT = (ROOT / "docs" / "errors.md").read_text(encoding="utf-8")
SECTIONS = dict(re.findall(r"^## (PB-\d{3})\n(.*?)(?=^##? |\Z)", TEXT, re.MULTILINE | re.DOTALL))
BASES = (
    errors.SetupError,
    errors.EventError,
    errors.TransactionError,
    errors.DatabaseError,
    errors.BrokerError,
    errors.ConsumerError,
    errors.OperationError,
    errors.FaultInjectionError,
)
CLASSES = [
    cls
    for module in (errors, lab_errors)
    for _, cls in inspect.getmembers(module, inspect.isclass)
    if issubclass(cls, PillarboxError) and cls not in (PillarboxError, *BASES)
]


@pytest.mark.parametrize("error", CLASSES, ids=lambda error: error.__name__)
def test_every_error_has_a_section_with_its_name_summary_and_fix(error: type[PillarboxError]) -> None:
    section = SECTIONS[error.code]
    normalized = " ".join(section.split())
    summary = " ".join((error.__doc__ or "").split("\n\n")[0].replace("``", "`").split())
    start = f"`{error.__name__}`: {summary}"
    assert normalized[: len(start)].lower() == start.lower()
    assert "**Fix.**" in section


def test_every_section_has_an_error_and_codes_are_unique() -> None:
    codes = [error.code for error in CLASSES]
    assert sorted(codes) == sorted(set(codes))
    assert set(SECTIONS) == set(codes)
    assert len(re.findall(r"^## PB-", TEXT, re.MULTILINE)) == len(codes)


@pytest.mark.parametrize("error", CLASSES, ids=lambda error: error.__name__)
def test_every_error_name_ends_in_error_and_has_one_documented_base(error: type[PillarboxError]) -> None:
    assert error.__name__.endswith("Error")
    bases = [base for base in BASES if issubclass(error, base)]
    assert len(bases) == (2 if error is errors.AccessDeniedError else 1)
    assert all(f"| `{base.__name__}` |" in TEXT for base in bases)


def test_every_error_is_exported() -> None:
    defined = {name for name, cls in vars(errors).items() if inspect.isclass(cls) and issubclass(cls, Exception)}
    assert set(errors.__all__) == defined


def test_relays_and_consumers_retry_exactly_these_errors() -> None:
    retried = (errors.DatabaseUnavailableError, errors.BrokerUnavailableError)
    codes = sorted(error.code.removeprefix("PB-") for error in CLASSES if issubclass(error, retried))
    assert codes == ["004", "005", "006", "007", "008", "031", "042", "101", "102", "103", "156", "157"]
