"""Each incident as it is lived on call: `status` names the cause, an alert rings, the printed commands cure it."""

import json
import shlex
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest

from tests.acceptance.incidents import INCIDENTS, Incident, Scene, consumers_poison, rows_deleted_by_hand, until
from tests.acceptance.processes import Cli, Inline
from tests.acceptance.test_relay_endpoints import ANYWHERE, get
from tests.prometheus import assert_rings

QUICK = {(consumers_poison, "postgres"), (rows_deleted_by_hand, "mysql")}


@pytest.mark.services
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("play", "database"),
    [
        pytest.param(play, database, marks=() if (play, database) in QUICK else pytest.mark.long)
        for play in INCIDENTS
        for database in ("postgres", "mysql")
    ],
)
def test_it_is_named_rings_and_is_cured(
    play: Callable[[Scene], Incident], database: str, request: pytest.FixtureRequest, cli: Cli, inline: Inline
) -> None:
    seen: list[dict[str, Any]] = []

    def findings(says: str = "") -> list[dict[str, Any]]:
        scene.supervise()
        seen[:] = inline.run("status", "--json", env=scene.shop.env).json["findings"]
        return [one for one in seen if not says or (one["cause"] == incident.cause and says in json.dumps(one))]

    with ExitStack() as stack:
        stack.callback(lambda: print(seen, *(one.err[-1500:] for one in scene.relays[-1:] if seen)))
        scene = Scene(request, database, cli, stack)
        incident, began = play(scene), time.monotonic()
        until(lambda: findings(incident.says), incident.cause, 60)
        took, finding = time.monotonic() - began, findings(incident.says)[0]
        shown = inline.run("status", env=scene.shop.env).out

        watch = scene.start("metrics", *ANYWHERE)
        watch.wait_for(incident.cause, 60)
        assert incident.cause in get(watch, "/ready")[1]
        assert_rings(get(watch, "/metrics")[1], [incident.cause], cli.folder)

        incident.mend()
        for one in (
            [it for it in findings() if it["cause"] == "dead-letters"] if incident.cause == "crash-loop" else [finding]
        ):
            for line in one["commands"]:
                follow(scene, inline, line)
        scene.add(5)
        until(lambda: not scene.count("outbox_status WHERE status <> 'SENT'") and not findings(), "the cure")
    print(f"named after {took:.1f} s\n{shown}")


def follow(scene: Scene, inline: Inline, line: str) -> None:
    _, *words = shlex.split(line)
    if words == ["relay"]:
        scene.start_relay()
    elif words[0] == "reconcile":
        found = inline.run(*words, "--inbox", scene.inbox, "--json", env=scene.shop.env).json
        assert found["found"]["ghost"] == scene.ghosts, found
    else:
        asks = "replay" in words
        done = inline.run(*words, *["--yes"] * asks, env=scene.shop.env)
        assert done.code == 0 or (words == ["doctor"] and done.out), done
