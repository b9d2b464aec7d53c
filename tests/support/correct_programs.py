"""Run the programs of `tests/integration/correct_programs`, and compare their errors with the intended refusals."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from sqlalchemy import NullPool, create_engine, text

from pillarbox import Consumer, Event, FailurePolicy, Outbox, RetryPolicy, relay_for


class Refusal(NamedTuple):
    code: str
    reason: str


OUTLASTS_A_ROLLBACK = Refusal("PB-064", "A write on a second connection would be repeated with each retry.")
SAME_NAME = Refusal("PB-040", "Progress is stored under a handler's name, and both handlers have the same one.")

INTENDED_REFUSALS = {
    "refresh_a_view_on_a_second_connection": OUTLASTS_A_ROLLBACK,
    "store_a_token_on_a_second_connection": OUTLASTS_A_ROLLBACK,
    "log_to_the_database": OUTLASTS_A_ROLLBACK,
    "use_a_cache_on_another_alias": OUTLASTS_A_ROLLBACK,
    "log_on_another_alias": OUTLASTS_A_ROLLBACK,
    "commit_twice_with_a_listener": Refusal(
        "PB-043", "The session's after_commit listener would see a commit that can still be rolled back."
    ),
    "add_in_a_receiver_of_an_unguarded_save": Refusal(
        "PB-020", "The saved row is already committed, so a crash could separate it from the event."
    ),
    "register_two_objects_of_one_class": SAME_NAME,
    "register_two_partials_of_one_function": SAME_NAME,
}
"""The only correct programs that may fail."""

ONE_ATTEMPT = FailurePolicy(retry=RetryPolicy(max_attempts=1))


class Programs(list[Callable[..., object]]):
    """A list that is also a decorator, which appends its function."""

    def __call__(self, program: Callable[..., object]) -> Callable[..., object]:
        self.append(program)
        return program


def run_handlers(
    url: str, consumer: Consumer, programs: Sequence[Callable[..., object]], topic: str = "programs"
) -> dict[str, str]:
    """Run each program as the handler of one event. Return its error, or an empty string if its event was applied."""
    engine = create_engine(url, poolclass=NullPool)
    with engine.begin() as connection:
        for program in programs:
            consumer.on(program.__name__)(program)
            Outbox().add(connection, Event({}, type=program.__name__), to=topic)

    relay_for(url, "database", retention=None).run(until_empty=True)
    with consumer.start() as running:
        running.wait_until(lambda: running.stats.applied + running.stats.dead >= len(programs), 90)

    with engine.connect() as connection:
        own = {"name": consumer.name}
        parked = text("SELECT event_type, error FROM pillarbox_inbox_parked WHERE consumer = :name")
        errors = dict(connection.execute(parked, own).all())
        applied = connection.scalar(
            text("SELECT COUNT(applied_at) FROM pillarbox_inbox_event WHERE consumer = :name"), own
        )

    assert applied + len(errors) == len(programs)
    return {program.__name__: errors.get(program.__name__, "") for program in programs}


def run_functions(programs: Sequence[Callable[..., object]], *arguments: Any) -> dict[str, str]:
    """Call each program. Return its error, or an empty string."""
    errors = {}
    for program in programs:
        errors[program.__name__] = ""
        try:
            program(*arguments)
        except Exception as error:  # noqa: BLE001 - the caller compares it with the intended refusals
            errors[program.__name__] = f"{type(error).__name__}: {error}"

    return errors


def assert_only_intended_refusals(errors: Mapping[str, str]) -> None:
    surprises = []
    for name, error in errors.items():
        refusal = INTENDED_REFUSALS.get(name)
        if refusal and refusal.code not in re.findall(r"PB-\d+", error):
            surprises.append(f"{name} should be refused with {refusal.code}, but: {error or 'it ran'}")
        elif error and not refusal:
            surprises.append(f"{name} should run, but: {error}")

    assert errors, "no program has run"
    assert not surprises, "\n".join(surprises)
