"""Places for a step of a test inside savepoints. Its writes stay in the transaction, so a guard must see them."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import product
from typing import TypeVar

import pytest
from sqlalchemy import Connection
from sqlalchemy.orm import Session

Place = Callable[[Session | Connection], AbstractContextManager[None]]
Result = TypeVar("Result")


@contextmanager
def outside_savepoints(_target: Session | Connection) -> Iterator[None]:
    yield


@contextmanager
def in_an_open_savepoint(target: Session | Connection) -> Iterator[None]:
    target.begin_nested()
    yield


@contextmanager
def in_a_released_savepoint(target: Session | Connection) -> Iterator[None]:
    with target.begin_nested():
        yield


@contextmanager
def in_two_released_savepoints(target: Session | Connection) -> Iterator[None]:
    with target.begin_nested(), target.begin_nested():
        yield


@contextmanager
def in_a_savepoint_whose_inner_one_rolls_back(target: Session | Connection) -> Iterator[None]:
    with target.begin_nested():
        yield
        target.begin_nested().rollback()


@contextmanager
def in_a_savepoint_before_nested_ones_roll_back(target: Session | Connection) -> Iterator[None]:
    with target.begin_nested():
        yield
    roll_back_nested_savepoints(target)


def roll_back_nested_savepoints(target: Session | Connection) -> None:
    """Roll back a savepoint after one of its inner savepoints was released and another was rolled back."""
    outer = target.begin_nested()
    target.begin_nested().commit()
    target.begin_nested().rollback()
    outer.rollback()


IN_RELEASED_SAVEPOINTS: list[Place] = [
    in_a_released_savepoint,
    in_two_released_savepoints,
    in_a_savepoint_whose_inner_one_rolls_back,
    in_a_savepoint_before_nested_ones_roll_back,
]
IN_SAVEPOINTS: list[Place] = [in_an_open_savepoint, *IN_RELEASED_SAVEPOINTS]
PLACES: list[Place] = [outside_savepoints, *IN_SAVEPOINTS]

with_each_nesting = pytest.mark.parametrize("endings", list(product(("commit", "rollback"), repeat=3)), ids="-".join)


def run_at_each_depth(target: Session | Connection, endings: Sequence[str], step: Callable[[], Result]) -> list[Result]:
    """Run the step before, in and after nested savepoints. Return the results of the runs that were not rolled back.

    ``endings`` names the method that ends each savepoint, starting with the outermost.
    """
    kept = [step()]
    if not endings:
        return kept

    savepoint = target.begin_nested()
    inner_results = run_at_each_depth(target, endings[1:], step)
    getattr(savepoint, endings[0])()
    if endings[0] == "commit":
        kept += inner_results

    kept.append(step())
    return kept
