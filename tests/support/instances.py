"""Observe a collaborator that the code under test creates itself, so that a test cannot pass it in."""

from typing import Any, TypeVar

import pytest

T = TypeVar("T")


def record_instances(monkeypatch: pytest.MonkeyPatch, cls: type[T]) -> list[T]:
    """Return a list that receives each new instance of the class.

    Use this only for a state that is not visible in the statistics, the database or the broker.
    """
    instances: list[T] = []
    initialize = cls.__init__

    def initialize_and_record(instance: T, *arguments: Any, **options: Any) -> None:
        initialize(instance, *arguments, **options)
        instances.append(instance)

    monkeypatch.setattr(cls, "__init__", initialize_and_record)
    return instances
