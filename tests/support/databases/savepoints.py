"""Places for a step of a test inside savepoints. Its writes stay in the transaction, so a guard must see them."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from sqlalchemy import Connection
from sqlalchemy.orm import Session

Place = Callable[[Session | Connection], AbstractContextManager[None]]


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


IN_RELEASED_SAVEPOINTS: list[Place] = [
    in_a_released_savepoint,
    in_two_released_savepoints,
    in_a_savepoint_whose_inner_one_rolls_back,
]
IN_SAVEPOINTS: list[Place] = [in_an_open_savepoint, *IN_RELEASED_SAVEPOINTS]
PLACES: list[Place] = [outside_savepoints, *IN_SAVEPOINTS]
