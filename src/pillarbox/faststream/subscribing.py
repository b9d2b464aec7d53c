"""``@once``: a subscriber's writes and the event's mark commit together, and only then is the broker told."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from typing import Any, ForwardRef

from faststream import AckPolicy, StreamMessage
from faststream._internal.configs import BrokerConfig
from faststream._internal.endpoint.call_wrapper import HandlerCallWrapper
from faststream.exceptions import AckMessage, IgnoredException
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pillarbox.consumer.once import SESSION, Function, OnceHandler, Sessions, check_function
from pillarbox.errors import DeserializationError, InvalidConsumerError, InvalidHandlerError
from pillarbox.events.cloudevents import SOURCE, to_plain
from pillarbox.events.ids import decode_header, read_event_id
from pillarbox.events.message import ID
from pillarbox.inbox.inbox import Inbox
from pillarbox.signatures import signature_of

_ids: ContextVar[list[str]] = ContextVar("pillarbox.faststream")


def once(
    consumer: str, sessions: Sessions | None = None, *, retry_in: float | None = 1.0
) -> Callable[[Function], Function]:
    """Below ``@broker.subscriber``: run it in a transaction, once for each event id; a duplicate is acknowledged.

    A parameter ``session`` is given that transaction's; without ``sessions`` it has to come by ``Depends``. A message
    that fails goes back to the broker after ``retry_in`` seconds; None leaves it to the subscriber's ``ack_policy``.
    With ``AckPolicy.ACK_FIRST`` the broker does not start: InvalidConsumerError (PB-041).
    """
    inbox = Inbox(consumer)

    def decorate(function: Function) -> Function:
        check_function(function, may_be_async=True)
        _check_one_session(function, sessions)
        handler = OnceHandler(inbox, function, gives_session=sessions is not None)

        def opened(kwargs: dict[str, Any]) -> Any:
            if sessions is None:
                return nullcontext(handler.checked(kwargs.get(SESSION)))
            if any(isinstance(one, (Session, AsyncSession)) for one in kwargs.values()):
                raise _not_one_session(function, "two sessions")
            return handler.open(sessions)

        def run(*args: Any, **kwargs: Any) -> Any:
            ids = _take_ids()
            with opened(kwargs) as session, handler.transaction(session, ids) as new, suppress(AckMessage):
                return handler.call(session, args, _only_new(kwargs, ids, new))
            raise AckMessage

        async def run_async(*args: Any, **kwargs: Any) -> Any:
            ids = _take_ids()
            async with opened(kwargs) as session, handler.async_transaction(session, ids) as new:
                with suppress(AckMessage):
                    return await handler.call(session, args, _only_new(kwargs, ids, new))
            raise AckMessage

        return _Acknowledging(handler.dress(run_async if inspect.iscoroutinefunction(function) else run), retry_in)

    return decorate


class _Acknowledging(HandlerCallWrapper[..., Any]):
    """What FastStream wraps each handler in. Nothing else sees its subscribers before the first message is taken."""

    def __init__(self, function: Function, retry_in: float | None) -> None:
        super().__init__(function, BrokerConfig())
        self._name = function.__name__
        self._retry_in = retry_in

    @property
    def __signature__(self) -> inspect.Signature:
        """Only another decorator leads here: FastStream would then call that one, and never give us the message."""
        raise self._without_subscriber()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if not self._subscribers:
            raise self._without_subscriber()
        return super().__call__(*args, **kwargs)

    def _without_subscriber(self) -> InvalidHandlerError:
        return InvalidHandlerError(
            f"@once of {self._name} has no subscriber right above it, and would not see the ids of messages.",
            fix="Put @once directly below @broker.subscriber, and other decorators below @once.",
        )

    def set_wrapped(self, **how: Any) -> Any:
        for subscriber in self._subscribers:
            self._recorder._outer_config = subscriber._outer_config  # test brokers compare bodies by its codec
            if subscriber.ack_policy is AckPolicy.ACK_FIRST:
                raise InvalidConsumerError(
                    f"{self._name} would acknowledge before it commits: its policy is ACK_FIRST, the default on Kafka.",
                    fix="Give the broker or subscriber ack_policy=AckPolicy.NACK_ON_ERROR, and on Kafka a group_id.",
                )
        return super().set_wrapped(**how)

    async def call_wrapped(self, message: StreamMessage[Any]) -> Any:
        manual = any(one.ack_policy is AckPolicy.MANUAL for one in self._subscribers)
        try:
            result = await self._call_with_ids(message)
        except AckMessage:
            if manual:
                await message.ack()
            raise
        except Exception as error:
            if self._retry_in is not None and not isinstance(error, IgnoredException):
                await asyncio.sleep(0 if self.is_test else self._retry_in)
                await message.nack()  # the first word counts: the default policy would now throw the message away
            raise
        if manual:
            await message.ack()
        return result

    async def _call_with_ids(self, message: StreamMessage[Any]) -> Any:
        # Never message_id: on Kafka that is offset and time, and another for an event that is sent again.
        ids = [_read_id(headers) for headers in message.batch_headers or [message.headers]]
        if not all(ids):
            raise DeserializationError(
                f"A message for {self._name} has no header {ID!r}, so its copies cannot be recognised.",
                fix="Publish it through the outbox, or with headers={'id': …}.",
            )
        token = _ids.set(ids)
        try:
            return await super().call_wrapped(message)
        finally:
            _ids.reset(token)


def _read_id(headers: Mapping[str, Any]) -> str:
    """Return the event ID. On RabbitMQ, FastStream also passes on header values that are bytes or numbers."""
    texts = {
        name: decode_header(name, bytes(value)) if isinstance(value, (bytes, bytearray)) else str(value)
        for name, value in headers.items()
        if value is not None
    }
    plain = to_plain(texts)
    if "\ufffd" in plain.get(ID, "") + plain.get(SOURCE, ""):
        raise DeserializationError(
            "A message's ID is not valid UTF-8. The broker client replaced the invalid bytes, so the message cannot "
            "be distinguished from other messages.",
            fix="Send IDs as UTF-8, or read this source with pillarbox.Consumer.",
        )
    return read_event_id(texts)


def _take_ids() -> list[str]:
    """Those of the message; a handler that this one calls as a plain function gets none."""
    ids = _ids.get([])
    _ids.set([])
    return ids


def _only_new(kwargs: dict[str, Any], ids: list[str], new: list[str]) -> dict[str, Any]:
    """The arguments, a batch without its duplicates. AckMessage if nothing is left: a None would be published."""
    if new == ids:
        return kwargs
    if not new:
        raise AckMessage
    places = [ids.index(one) for one in new]
    for name, batch in kwargs.items():
        if isinstance(batch, (list, tuple)) and len(batch) == len(ids):
            return {**kwargs, name: type(batch)(batch[place] for place in places)}
    raise InvalidHandlerError(
        "A batch holds duplicates, and its handler takes no list to leave them out of.",
        fix="Take the bodies as the first parameter: orders: list[Order].",
    )


def _check_one_session(function: Function, sessions: Sessions | None) -> None:
    found = signature_of(function).parameters.get(SESSION)
    with suppress(NameError):
        found = inspect.signature(function, eval_str=True).parameters.get(SESSION)
    injected = found is not None and (found.default is not found.empty or hasattr(found.annotation, "__metadata__"))
    if injected and sessions is not None:
        raise _not_one_session(function, "two sessions")
    if not injected and sessions is None and not (found and isinstance(found.annotation, (str, ForwardRef))):
        raise _not_one_session(function, "no session")


def _not_one_session(function: Function, what: str) -> InvalidHandlerError:
    return InvalidHandlerError(
        f"{function.__name__} has {what} for its writes and the inbox mark.",
        fix="Either give @once a sessionmaker, or give the handler a parameter `session` by Depends.",
    )
