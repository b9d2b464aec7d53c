"""The exception classes follow the conventions that the error reference relies on."""

import inspect
import pickle
import re

import pytest

from pillarbox import errors
from pillarbox.db.outages import is_transient
from pillarbox.errors import PillarboxError
from tests.support.docs.error_classes import BASES, CLASSES
from tests.support.paths import ROOT


def test_error_codes_are_unique() -> None:
    codes = [error.code for error in CLASSES]
    assert sorted(codes) == sorted(set(codes))


@pytest.mark.parametrize("error", CLASSES, ids=lambda error: error.__name__)
def test_every_error_name_ends_in_error_and_has_one_base(error: type[PillarboxError]) -> None:
    assert error.__name__.endswith("Error")
    bases = [base for base in BASES if issubclass(error, base)]
    assert len(bases) == (2 if error is errors.AccessDeniedError else 1)


def test_the_base_classes_are_public() -> None:
    assert {base.__name__ for base in BASES} <= set(errors.__all__)


def test_only_the_commands_create_errors_that_are_not_public() -> None:
    internal = [name for name in vars(errors) if name.endswith("Error") and name not in errors.__all__]
    creation = re.compile(rf"(?<!class )\b({'|'.join(internal)})[(.]")

    package = ROOT / "src" / "pillarbox"
    paths = [path for path in package.rglob("*.py") if creation.search(path.read_text(encoding="utf-8"))]

    assert {path.relative_to(package).parts[0] for path in paths} == {"cli", "ops"}


def test_the_fix_of_an_error_is_its_argument_or_else_that_of_its_class() -> None:
    assert errors.ConfigError("Wrong.", fix="Correct it.").fix == "Correct it."
    assert errors.ConfigError("Wrong.", fix="").fix == ""
    assert "config show" in errors.ConfigError("Wrong.").fix


def test_only_errors_that_end_without_an_operator_count_as_unavailable() -> None:
    temporary = (errors.DatabaseUnavailableError, errors.BrokerUnavailableError)
    codes = sorted(error.code.removeprefix("PB-") for error in CLASSES if issubclass(error, temporary))
    assert codes == ["004", "005", "009", "031"]


def test_relays_and_consumers_wait_after_exactly_these_errors() -> None:
    codes = sorted(error.code.removeprefix("PB-") for error in CLASSES if is_transient(error.__new__(error)))
    assert codes == [
        *("004", "005", "006", "007", "008", "009", "031", "042", "057", "058"),
        *("101", "102", "103", "154", "156", "157", "170"),
    ]


def test_no_handler_in_the_package_catches_only_temporary_errors() -> None:
    """Catch `DatabaseError` or `BrokerError` instead. Otherwise a missing table or topic would stop the process."""
    handler = re.compile(r"\b(except |suppress\().*\b(Database|Broker)UnavailableError")
    assert [path for path in (ROOT / "src").rglob("*.py") if handler.search(path.read_text(encoding="utf-8"))] == []


def test_errors_can_return_from_a_process_pool() -> None:
    for cls in (PillarboxError, *BASES, *CLASSES):
        options = {"fix": "Try again.", "seconds": 7}
        parameters = inspect.signature(cls).parameters
        error = cls("It failed.", **{name: value for name, value in options.items() if name in parameters})
        copy = pickle.loads(pickle.dumps(error))
        assert (type(copy), str(copy), copy.args, vars(copy)) == (cls, str(error), error.args, vars(error))
