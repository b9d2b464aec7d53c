"""With two outboxes, each command and dashboard action reaches all that was selected, and nothing else.

Both halves have the same consumers, keys and row IDs. `write_history` describes their rows.
"""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import pytest
from typer.main import get_command

from pillarbox.cli.app import make_app
from pillarbox.ops.dashboard.actions import ACTIONS
from tests.support.layouts.checks import ADDED, ALL, ANY, Action, Command, check_layout
from tests.support.layouts.rows import add_publication, allow_pruning

REPLAYED = {"parked": "id = 4", "hold": ALL, "inbox_parked": ALL, "inbox_hold": ALL}
DISCARDED = REPLAYED | {"inbox_event": ADDED}
RELEASED = {"hold": ALL, "inbox_parked": ALL, "inbox_hold": ALL}
CANCELED = {"parked": "id = 5"}
REQUEUED = {"parked": ADDED}
PAUSED = {"inbox_audit": ADDED}
RESUMED = {"inbox_audit": "action = 'pause'"}
EMPTIED_INBOX = {"inbox_parked": ALL, "inbox_hold": ALL, "inbox_event": ADDED}
ERASED = {
    "event": "id = 2",
    "broker_message": "message_key LIKE '_invalid_'",
    "inbox_erasure": ADDED,
    "inbox_event": ADDED,
    # In a shared inbox, the rows of another outbox's events stay.
    "inbox_effect": "event_id <> '{other_invalid}'",
    "inbox_parked": "event_id <> '{other_invalid}'",
    "inbox_hold": "source <> '{other_topic}'",
}
RETIRED = dict.fromkeys(("inbox_consumer", "inbox_event_type", "broker_offset"), "consumer = 'stock'")
BOOKKEEPING = dict.fromkeys(("broker_message", "broker_partition", "partition", "relay", "state", "stats"), ANY)

# CI runs the first two lists, each on one layout.
TENANT_CASES: list[Command | Action] = [
    Command("status --json", shows="no stock at {inbox}", needs="inbox", exit_code=None),
    Action("discard", "failures", DISCARDED),
]
SERVICE_CASES = [
    Command("erase order invalid --yes --cancel-unsent", ERASED, needs_producer=True),
    Command("cancel {scheduled}", CANCELED),
    Command("redirect ordres orders --yes", {"event": "id = 6", "partition": ANY}),
    Command("move-handlers stock depot --without-records --reason test", {"inbox_event_type": ADDED}, needs="inbox"),
]
CASES = [
    *TENANT_CASES,
    *SERVICE_CASES,
    # Reading
    Command("status --json", shows="{name}.export", exit_code=1),
    Command("failures list --json", shows="{rejected}"),
    Command("failures list --consumer stock --json", shows="{invalid}", needs="inbox"),
    Command("failures show {invalid} --json", shows="no stock at {inbox}", needs="inbox"),
    Command("find --key handled --json", shows="{handled}"),
    Command("find {handled} --json", shows='"stock": "HANDLED"'),
    Command("find --consumer stock --json", shows="{invalid}", needs="inbox"),
    Command("trace {handled}"),
    Command("trace {rejected} --json", shows="{name}.export", exit_code=1),
    Command("reconcile --grace 0 --json", shows="{orphan}", exit_code=1),
    Command("doctor --only dead-letters --json", shows="{name}.export", exit_code=7),
    Command("effects list --json", shows="{effect}", needs="inbox"),
    Command("effects show {effect} --json", shows="{invalid}", needs="inbox"),
    # Changing
    Command("failures replay --all --yes", REPLAYED),
    Command("failures discard --all --reason test --yes", DISCARDED),
    Command("failures discard --all --consumer stock --reason test --yes", EMPTIED_INBOX, needs="inbox"),
    Command("failures release --all --yes", RELEASED),
    Command("requeue --yes", REQUEUED),
    Command("pause stock --reason test", PAUSED, needs="inbox"),
    Command("resume mail", RESUMED, needs="inbox"),
    Command("effects resolve {effect} --not-done", {"inbox_effect": "effect_id = '{effect}'"}, needs="inbox"),
    Command("reprocess stock --since 1d --dry-run", needs="inbox", exit_code=None),
    Command("retire stock --reason test --yes", EMPTIED_INBOX | RETIRED),
    Command("prune --keep 0s", {"event": "id <= 2", "receipt": ALL} | BOOKKEEPING, prepare=allow_pruning),
    Command("prune --part inbox", {"inbox_event": "applied_at < '2021-01-01'"}, needs="inbox"),
    Command("unpublish products --yes", {"publication": ALL}, prepare=add_publication),
    Command("ack no-relay --reason test", {"audit": ADDED}, needs_selection=True),
    Command("switch-broker --reason test", {"audit": ADDED, "state": ANY}, needs_selection=True),
    Command("accept-database --reason test", {"audit": ADDED, "state": ANY, "inbox_pruning": ANY, "inbox_audit": ANY}),
    Command(
        "discard-unfinished --confirm DATABASE --reason test",
        DISCARDED | {"parked": ALL, "ready": ALL} | BOOKKEEPING,
        needs_selection=True,
    ),
    Command(
        "relay --until-empty",
        {"ready": ALL, "receipt": ADDED, "incident": ANY} | BOOKKEEPING,
        exit_code=1,
        needs_all_outboxes=True,
    ),
    Action("ack", "now", {"audit": ADDED}),
    Action("close", "now", {"audit": ADDED}),
    Action("requeue", "event?id={orphan}", REQUEUED),
    Action("replay", "failures", REPLAYED),
    Action("discard", "events?q=invalid", EMPTIED_INBOX),
    Action("release", "waiting", RELEASED),
    Action("cancel", "waiting", CANCELED),
    Action("pause", "consumers", PAUSED),
    Action("resume", "consumers", RESUMED),
    Action("resolve", "consumers", {"inbox_effect": ALL}),
]

COMMANDS_WITHOUT_CASE = {
    "init": "It creates the tables of each layout.",
    "resync": "It needs published models, which only an application has.",
    "use-partitions": "It needs Kafka, and refuses several outboxes.",
    "dashboard": "It serves the pages on which the actions run.",
    "metrics": "It runs until it is stopped, and reads each outbox separately with the monitor of `status`.",
    **dict.fromkeys(("run", "consume"), "A consumer's database comes from the application, not from a selection."),
    **dict.fromkeys(("runbook", "asyncapi", "config show", "debezium plugin"), "It uses no database."),
    **dict.fromkeys(("demo", "lab"), "It does not use the configured outboxes."),
    **dict.fromkeys(
        ("debezium config", "debezium register", "debezium check", "debezium confirm", "debezium remove"),
        "It needs Kafka, uses no inbox, and refuses several outboxes.",
    ),
}


def test_every_command_and_action_has_a_case_or_a_reason() -> None:
    names = set()
    for name, command in get_command(make_app()).commands.items():  # type: ignore[attr-defined]
        if hasattr(command, "commands") and name not in COMMANDS_WITHOUT_CASE:
            names |= {f"{name} {subcommand}" for subcommand in command.commands}
        else:
            names.add(name)

    lines = [f"{case.line} " for case in CASES if isinstance(case, Command)]
    without_case = {name for name in names if not any(line.startswith(f"{name} ") for line in lines)}

    assert without_case == COMMANDS_WITHOUT_CASE.keys()
    assert {case.name for case in CASES if isinstance(case, Action)} == ACTIONS.keys()


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("layout", "server", "cases"),
    [
        pytest.param("search_path", "postgres", TENANT_CASES, id="quick-search_path"),
        pytest.param("two_services", "mysql", SERVICE_CASES, id="quick-two_services"),
        pytest.param("search_path", "postgres", CASES, id="all-search_path", marks=pytest.mark.long),
        pytest.param("connect_args", "postgres", CASES, id="all-connect_args", marks=pytest.mark.long),
        pytest.param("django", "postgres", CASES, id="all-django", marks=pytest.mark.long),
        pytest.param("shards", "mysql", CASES, id="all-shards", marks=pytest.mark.long),
        pytest.param("prefixes", "postgres", CASES, id="all-prefixes", marks=pytest.mark.long),
        pytest.param("two_services", "mysql", CASES, id="all-two_services", marks=pytest.mark.long),
    ],
)
def test_a_tool_reaches_all_that_was_selected_and_nothing_else(
    request: pytest.FixtureRequest, tmp_path: Path, layout: str, server: str, cases: list[Command | Action]
) -> None:
    url = request.getfixturevalue(f"{server}_url")

    if layout == "django":  # Django's settings apply to the whole process.
        with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
            problems = pool.submit(check_layout, layout, url, tmp_path, cases).result()
    else:
        problems = check_layout(layout, url, tmp_path, cases)

    assert not problems, "\n".join(problems)
