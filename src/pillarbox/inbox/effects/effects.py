"""What a handler uses: one call outside, or several of which the earlier are undone when a later one is given up."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, NamedTuple

from pillarbox.db.credentials import Database
from pillarbox.errors import EffectNotDoneError as NotDone
from pillarbox.errors import EffectRefusedError as Refused
from pillarbox.inbox.effects.idempotency import OURS, AnyEvent, effect_of
from pillarbox.inbox.effects.in_doubt import ASK, InDoubt, Lookup
from pillarbox.inbox.effects.recorded_calls import RecordedCalls
from pillarbox.logs import get_logger

log = get_logger("pillarbox.inbox.effects")


class Effects:
    """What the consumer called ``consumer`` does outside of its database.

    ``database`` is the inbox's: an Engine, of which it uses a connection beside the handler's, an AsyncEngine or a URL.
    On SQLite it must be a file of its own, made by ``pillarbox init --part inbox``: the handler's transaction holds the
    only write lock of its file.

        effects = Effects("billing", engine)

        @consumer.on(OrderPlaced)
        def pay(event: Received[OrderPlaced], session: Session) -> None:
            receipt = effects.call(event, "charge", lambda key: bank.charge(17, key), in_doubt=SAME_KEY)
            session.add(Payment(order=…, receipt=receipt["id"]))

    Its threads may share one.
    """

    def __init__(self, consumer: str, database: Database) -> None:
        self._calls = RecordedCalls(consumer, database)
        self.consumer = self._calls.consumer

    def call(
        self,
        event: AnyEvent,
        step: str,
        function: Callable[[str], object],
        *,
        in_doubt: InDoubt = ASK,
        not_done: tuple[type[Exception], ...] = (),
        tries: int | None = None,
    ) -> Any:
        """Call ``function(idempotency key)`` unless its answer is known; returns the answer as plain JSON types.

        ``event`` is what the handler got, or the event's id; ``step`` names this call among those of the event. The key
        is the same at every delivery. The answer must be JSON; it is kept, and given back when the event comes again.

        How ``function`` says that it was not done: by raising NotDone, or an error of a type in ``not_done`` (a refused
        connection, say). Then a later delivery calls it again, ``tries`` times at most (None: without an end), and
        after that it counts as refused. By raising Refused: it was not done, and never will be. Any other error means
        that nobody knows, and so does a process that dies: the next delivery does what ``in_doubt`` says (SAME_KEY,
        Lookup, ASK).

        Raises what ``function`` raises; Refused (PB-046), again at every delivery; EffectInDoubtError (PB-044), for a person
        to decide; EffectPendingError (PB-052), for the next delivery to look again. Our consumers set an event aside for the
        first two and wait for the third, unless their ``on_error`` says otherwise. ConfigError (PB-001), before
        anything is called, for an ``async def`` function or another ``in_doubt``; what :class:`.Transactions` raises.
        """
        effect = effect_of(self.consumer, event, step)
        return self._calls.call(effect, function, in_doubt, not_done=not_done, tries=tries)

    def steps(self, event: AnyEvent) -> Steps:
        """Several calls of which the earlier ones are undone when a later one is refused; see :class:`.Steps`."""
        return Steps(self._calls, event)


# Several calls --------------------------------------------------------------------------------------------------------

_GIVEN_UP: Final = f"{OURS}given-up"
_UNDO: Final = f"{OURS}undo "

Undo = Callable[[str, Any], object]
"""``undo(idempotency key of its own, answer of the step)``."""


class _Done(NamedTuple):
    step: str
    answer: Any
    undo: Undo
    in_doubt: InDoubt


class Steps:
    """Calls that belong together. When one is refused, those before it are undone, the last one first.

        try:
            with effects.steps(event) as steps:
                steps.call("charge", charge, undo=lambda key, answer: bank.refund(answer["id"], key))
                steps.call("ship", lambda key: carrier.book(address, key))
        except Refused as why:                     # the charge is taken back
            outbox.add(session, Event(OrderRejected(str(why)), …))

    That it was given up is recorded before the first undo, and each undo is an effect of its own, with its own key and
    its own record: a process that dies in the middle goes on where it was, and a step that would succeed by now is not
    called again. Raise Refused yourself, within the block, to give up for a reason of your own.

    Other errors undo nothing: the event comes again, and steps that are done give the answer they gave. Nor does a step
    in doubt: whether to undo is not known before that is.
    """

    def __init__(self, calls: RecordedCalls, event: AnyEvent) -> None:
        self._calls = calls
        self._event = event
        self._done: list[_Done] = []
        self._given_up: str | None = None

    def __enter__(self) -> Steps:
        found = self._calls.known(effect_of(self._calls.consumer, self._event, _GIVEN_UP, ours=True))
        self._given_up = None if found is None else found.refusal
        return self

    def call(
        self,
        step: str,
        function: Callable[[str], object],
        *,
        undo: Undo | None = None,
        in_doubt: InDoubt = ASK,
        undo_in_doubt: InDoubt | None = None,
        not_done: tuple[type[Exception], ...] = (),
        tries: int | None = None,
    ) -> Any:
        """:meth:`.Effects.call`, with ``undo`` to take it back. ``undo_in_doubt`` None: as ``in_doubt``, but ASK where
        that is a Lookup, which looks for another thing.

        An undo that fails is in doubt like any call; one that raises NotDone is tried again at the next delivery. One
        that raises Refused is in doubt, too: a person must see to it.
        """
        effect = effect_of(self._calls.consumer, self._event, step)
        if self._given_up is not None and not self._was_done(step):
            raise Refused(self._given_up)
        answer = self._calls.call(effect, function, in_doubt, not_done=not_done, tries=tries)
        if undo is not None:
            own = undo_in_doubt or (ASK if isinstance(in_doubt, Lookup) else in_doubt)
            self._done.append(_Done(step, answer, undo, own))
        return answer

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if isinstance(error, Refused):
            self._give_up(self._given_up or error.message)
        elif error is None and self._given_up is not None:
            self._give_up(self._given_up)
            raise Refused(self._given_up)

    def _give_up(self, reason: str) -> None:
        given_up = effect_of(self._calls.consumer, self._event, _GIVEN_UP, ours=True)
        self._calls.declare(given_up, refusal=reason)
        for one in reversed(self._done):
            effect = effect_of(self._calls.consumer, self._event, _UNDO + one.step, ours=True)
            self._calls.call(effect, _undoing(one), one.in_doubt, not_done=(NotDone,))
            log.info("step %r of event %s is undone: %s", one.step, effect.event_id, reason)

    def _was_done(self, step: str) -> bool:
        found = self._calls.known(effect_of(self._calls.consumer, self._event, step))
        return found is not None and found.state == "done" and found.refusal is None


def _undoing(one: _Done) -> Callable[[str], object]:
    def undo(key: str) -> object:
        try:
            return one.undo(key, one.answer)
        except Refused as error:
            raise RuntimeError(f"the undo of {one.step!r} was refused: {error.message}") from error

    return undo
