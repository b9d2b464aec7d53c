"""Types that let mypy and pyright check a consumer's options and handlers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Concatenate, ParamSpec, Protocol, TypeAlias, TypedDict, TypeVar, overload

from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
from sqlalchemy.orm import Session

from pillarbox.brokers.sources import Broker
from pillarbox.clock import Clock
from pillarbox.consumer.settings import Policy, RetryIn, Verdict
from pillarbox.retry import RetryPolicy


class ConsumerOptions(TypedDict, total=False):
    """The keyword arguments of :class:`.Consumer` that integrations pass on."""

    broker: str | Broker
    retry: RetryPolicy
    drain: float
    workers: int
    batch: int
    ahead: int
    ahead_bytes: int
    on_error: Mapping[type[Exception], Verdict]
    foreign: Policy
    unknown: Policy
    newer: Policy
    handler_timeout: float | None
    retry_in: RetryIn
    options: Mapping[str, Any] | None
    clock: Clock | None
    chance: Callable[[], float]


E = TypeVar("E")
Raw = TypeVar("Raw")
S = TypeVar("S", bound=Session | Connection | AsyncSession | AsyncConnection)
R = TypeVar("R")
P = ParamSpec("P")

_EventFirst: TypeAlias = Callable[Concatenate[E, P], R]
_SessionFirst: TypeAlias = Callable[Concatenate[S, E, P], R]


class HandlerDecorator(Protocol[E, Raw]):
    """Accepts a function whose event parameter is ``E`` (decoded) or ``Raw`` (bytes), before or after its session."""

    @overload
    def __call__(self, function: _EventFirst[E, P, R], /) -> _EventFirst[E, P, R]: ...
    @overload
    def __call__(self, function: _EventFirst[Raw, P, R], /) -> _EventFirst[Raw, P, R]: ...
    @overload
    def __call__(self, function: _SessionFirst[S, E, P, R], /) -> _SessionFirst[S, E, P, R]: ...
    @overload
    def __call__(self, function: _SessionFirst[S, Raw, P, R], /) -> _SessionFirst[S, Raw, P, R]: ...
