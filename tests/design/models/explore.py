"""A breadth-first search over all interleavings, which visits each state once."""

from array import array
from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeVar

State = TypeVar("State")


class InvariantError(Exception):
    """A step violated an invariant. The message describes the violation."""


class SearchResult(NamedTuple):
    """The result of a search. ``violation`` is empty on success. Otherwise, ``path`` lists the steps that cause it."""

    states: int
    steps: int
    ends: int
    violation: str
    path: list[str]


def explore(
    start: State,
    steps: Callable[[State], Iterable[tuple[str, State]]],
    check: Callable[[State], str],
    is_good_end: Callable[[State], bool],
    limit: int = 5_000_000,
) -> SearchResult:
    """Explore all states that are reachable from ``start``.

    ``check`` returns the violation in a state, or an empty string. In addition, every state must be able to reach a
    valid final state, which is a state without further steps that satisfies ``is_good_end``. The search fails
    after ``limit`` states, because each of them needs about 1 kB of memory.
    """
    indexes = {start: 0}
    states = [start]
    parents: list[tuple[int, str]] = [(-1, "")]
    predecessors: list[array[int]] = [array("i")]
    step_count, ends, valid_ends = 0, 0, []
    current = 0
    while current < len(states):
        state, any_step = states[current], False
        try:
            for label, next_state in steps(state):
                any_step = True
                step_count += 1
                index = indexes.get(next_state)
                if index is None:
                    index = indexes[next_state] = len(states)
                    states.append(next_state)
                    parents.append((current, label))
                    predecessors.append(array("i"))
                    if violation := check(next_state):
                        return SearchResult(len(states), step_count, ends, violation, _path(parents, index))
                predecessors[index].append(current)
        except InvariantError as error:
            return SearchResult(len(states), step_count, ends, str(error), [*_path(parents, current), str(error)])
        if not any_step:
            ends += 1
            if is_good_end(state):
                valid_ends.append(current)
            else:
                return SearchResult(
                    len(states), step_count, ends, f"invalid final state: {state}", _path(parents, current)
                )
        if len(states) > limit:
            return SearchResult(len(states), step_count, ends, f"more than {limit} states", [])
        current += 1
    stuck = _cannot_reach(valid_ends, predecessors)
    if stuck is not None:
        violation = f"no final state is reachable from: {states[stuck]}"
        return SearchResult(len(states), step_count, ends, violation, _path(parents, stuck))
    return SearchResult(len(states), step_count, ends, "", [])


def _path(parents: list[tuple[int, str]], index: int) -> list[str]:
    labels = []
    while index > 0:
        index, label = parents[index]
        labels.append(label)
    return labels[::-1]


def _cannot_reach(valid_ends: list[int], predecessors: list["array[int]"]) -> int | None:
    """Return the index of a state that cannot reach a valid final state, or None."""
    reaches = bytearray(len(predecessors))
    todo = list(valid_ends)
    for index in valid_ends:
        reaches[index] = 1
    while todo:
        for predecessor in predecessors[todo.pop()]:
            if not reaches[predecessor]:
                reaches[predecessor] = 1
                todo.append(predecessor)
    first = reaches.find(0)
    return None if first < 0 else first
