"""Run a command or a dashboard action with each selection, and compare all rows before and after."""

import html
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from sqlalchemy import make_url

from tests.support.layouts.deployment import Deployment, Half, Part, open_deployment
from tests.support.layouts.rows import Tables, pause_mail, write_history

ADDED = "1 = 0"
"""The table gains rows, and its existing rows stay."""
ALL = "1 = 1"
ANY = ""
"""The table may change, but only in the selected half."""

_AUDIT_LOGS = dict.fromkeys(("audit", "inbox_audit", "repair", "inbox_repair"), ANY)


@dataclass(frozen=True)
class Command:
    """A command, which runs without `--outbox` and with each outbox.

    Attributes:
        line: The command line. With a placeholder, such as `{scheduled}`, it runs once for each half's value.
        changes: The condition for the rows that must change or disappear, by table. No other row may change.
            `{other_invalid}` and `{other_topic}` belong to an unselected outbox with the same inbox, or are empty.
        shows: A text that the output must have for each selected half, and must not have for another.
        needs: The kind of tables that a selected half must have. Otherwise the exit code is not checked.
        exit_code: None if it depends on the layout.
        needs_selection: The command must refuse to run without `--outbox`.
        needs_all_outboxes: The command rightly fails on a half without an outbox, so that half is never selected.
        needs_producer: On a half without an outbox alone, the command must exit with 1 and change only audit logs.
        prepare: Changes the history of each outbox, selected or not, for this command only.
    """

    line: str
    changes: Mapping[str, str] = field(default_factory=dict)
    shows: str = ""
    needs: str = "outbox"
    exit_code: int | None = 0
    needs_selection: bool = False
    needs_all_outboxes: bool = False
    needs_producer: bool = False
    prepare: Callable[[Deployment, Half], None] | None = None


@dataclass(frozen=True)
class Action:
    """A dashboard action. The test submits the form of each link to it on this page of an outbox."""

    name: str
    page: str
    changes: Mapping[str, str]


def check_layout(layout: str, url: str, folder: Path, cases: Sequence[Command | Action]) -> list[str]:
    """Return a description of each problem."""
    with open_deployment(layout, url, folder) as deployment, closing(Tables(deployment.halves)) as tables:
        checker = _Checker(deployment, tables)
        for case in cases:
            if isinstance(case, Command):
                checker.check_command(case)
            else:
                checker.check_action(case)
        return checker.problems


class _Checker:
    def __init__(self, deployment: Deployment, tables: Tables) -> None:
        self.problems: list[str] = []
        self._deployment = deployment
        self._tables = tables
        self._producers = [half for half in deployment.halves if "outbox" in half.parts]
        self._values = {half.name: write_history(half) for half in self._producers}
        for half in self._producers:
            pause_mail(half)
        self._before = tables.read_all()

    def check_command(self, command: Command) -> None:
        if command.prepare is None:
            self._check_selections(command)
            return

        history = self._before
        for half in self._producers:
            command.prepare(self._deployment, half)
        self._before = self._tables.read_all()

        self._check_selections(command)

        for key, rows in history.items():
            if rows != self._before[key]:
                self._tables.restore(*key, rows)
        self._before = history

    def _check_selections(self, command: Command) -> None:
        halves = self._deployment.halves
        has_id = "{" in command.line
        subjects = [[half] for half in self._producers] if has_id else [self._producers]
        for producers in subjects:
            for selected in (halves, halves[:1], halves[1:]):
                if command.needs_all_outboxes and any(half not in self._producers for half in selected):
                    continue
                self._check_selection(command, selected, producers)

    def _check_selection(self, command: Command, selected: list[Half], producers: list[Half]) -> None:
        """Run a command that concerns the events of `producers` on the `selected` halves."""
        values = self._values[producers[0].name]
        url = make_url(selected[0].shop.database)
        line = command.line.format(**values).replace("DATABASE", f"{url.host}:{url.port}/{url.database}")
        if len(selected) == 1:
            line += f" --outbox {selected[0].name}"

        is_refused = command.needs_selection and len(selected) > 1
        lacks_producer = command.needs_producer and not any(half in self._producers for half in selected)
        selected_parts = {part for half in selected for part in half.parts.values() if not is_refused}
        parts = selected_parts & {part for half in producers for part in _list_parts(half).values()}
        reached = [half for half in producers if _list_parts(half)[command.needs] in parts]

        def run() -> None:
            finished = self._deployment.run(*line.split())
            if is_refused:
                assert (finished.code, "--outbox" in finished.err) == (3, True), finished
            elif lacks_producer:
                assert (finished.code, "--outbox" in finished.out) == (1, True), finished
            elif reached and command.exit_code is not None:
                assert finished.code == command.exit_code, finished
            assert "unexpected" not in finished.err, finished

            for half in producers if command.shows else ():
                text = command.shows.format(**self._values[half.name])
                is_expected = half in reached
                # A producer's view may include its consumers in another service's database.
                if is_expected or half not in selected:
                    assert (text in finished.out) == is_expected, (text, finished)

        other = self._describe_other_outbox(selected)
        changes = {table: condition.format(**values, **other) for table, condition in command.changes.items()}
        self._compare(line, run, _AUDIT_LOGS if lacks_producer else changes, parts)

    def _describe_other_outbox(self, selected: list[Half]) -> dict[str, str]:
        for half in self._producers:
            if half not in selected and half.parts.get("inbox") == selected[0].receiver:
                return {"other_invalid": self._values[half.name]["invalid"], "other_topic": half.topic}
        return {"other_invalid": "", "other_topic": ""}

    def check_action(self, action: Action) -> None:
        for half in self._deployment.halves:
            parts = _list_parts(half).values()
            values = self._values.get(half.name, self._values["acme"])
            path = f"/{half.name}/{action.page.format(**values)}"
            self._compare(f"{action.name} on {path}", partial(self._submit, action, path), action.changes, parts)

    def _submit(self, action: Action, path: str) -> None:
        with self._deployment.open_dashboard(path) as page:
            assert page.status == 200, page.text
            links = re.findall(rf'href="(\./{action.name}\?[^"]*)"', page.response.text)
            for link in dict.fromkeys(links):
                result = page.go(html.unescape(link)).send(number="1", verdict="not_done")
                assert result.status == 200, result.text

    def _compare(
        self, title: str, run: Callable[[], None], changes: Mapping[str, str], parts: Collection[Part]
    ) -> None:
        """Call `run`, check that it has made exactly these changes in these parts, and undo them."""
        allowed = {**_AUDIT_LOGS, **changes} if changes else {}
        conditions = {}
        for part, table in self._before:
            name = table.name.removeprefix("pillarbox_")
            if part in parts and name in allowed:
                conditions[part, table] = allowed[name]
        targets = {key: self._tables.read(*key, condition) for key, condition in conditions.items() if condition != ANY}

        try:
            run()
        except AssertionError as error:
            self.problems.append(f"{title}: {error}")

        for key, after in self._tables.read_all().items():
            part, table = key
            before = self._before[key]
            subject = f"{title}: {table.name} of {part.owner}"
            if key not in conditions and after != before:
                self.problems.append(f"{subject} must not change")
            elif key in targets and after == before:
                self.problems.append(f"{subject} has not changed")
            elif key in targets and before - after != targets[key]:
                self.problems.append(f"{subject} has changed in {before - after}, instead of {targets[key]}")

            if after != before:
                self._tables.restore(part, table, before)


def _list_parts(half: Half) -> dict[str, Part]:
    """Return the parts through which the half's events pass."""
    return half.parts | {"inbox": half.receiver}
