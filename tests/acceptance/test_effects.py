"""`pillarbox effects` lists, shows and resolves external effects that are in doubt."""

import pytest

from pillarbox.db.connections.engines import create_own_engine
from pillarbox.effects import Effects
from pillarbox.effects.calls import idempotency_key
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop


def create_effect_in_doubt(shop: Shop) -> str:
    def fail(key: str) -> None:
        raise TimeoutError("charging anna@example.org")

    engine = create_own_engine(shop.database)
    with pytest.raises(TimeoutError):
        Effects("billing", engine).call("e-1", "charge", fail)
    engine.dispose()
    return idempotency_key("billing", "e-1", "charge")


def test_effects_in_doubt_are_listed_shown_and_resolved_with_an_audit_record(shop: Shop, inline: Inline) -> None:
    assert "No effect is in doubt." in inline.run("effects", "list", env=shop.env).out
    effect_id = create_effect_in_doubt(shop)
    listed = inline.run("effects", "list", env=shop.env).out
    assert effect_id in listed
    assert "TimeoutError" in listed
    assert "anna" not in listed
    effects = inline.run("effects", "list", "--consumer", "billing", "--json", env=shop.env).json["effects"]
    assert [(effect["id"], effect["state"], effect["step"]) for effect in effects] == [(effect_id, "unknown", "charge")]
    assert "anna@example.org" in inline.run("effects", "show", effect_id, env=shop.env).out
    result = inline.run(
        "effects", "resolve", effect_id, "--done", '{"id": 7}', "--by", "bert", "--reason", "asked them", env=shop.env
    )
    assert (result.code, "failures replay e-1 --consumer billing" in result.out) == (0, True)
    shown = inline.run("effects", "show", effect_id, "--json", env=shop.env).json
    assert (shown["effect"]["state"], shown["answer"]) == ("done", '{"id": 7}')
    assert [
        (resolution["resolved_by"], resolution["reason"], resolution["verdict"]) for resolution in shown["resolutions"]
    ] == [("bert", "asked them", "done")]
    assert "bert" in inline.run("effects", "show", effect_id, env=shop.env).out
    again = inline.run("effects", "resolve", effect_id, "--refused", "--reason", "no", env=shop.env)
    assert (again.code, "PB-047" in again.err) == (1, True)


def test_resolve_requires_exactly_one_verdict(shop: Shop, inline: Inline) -> None:
    effect_id = create_effect_in_doubt(shop)
    assert inline.run("effects", "resolve", effect_id, env=shop.env).code == 2
    assert inline.run("effects", "resolve", effect_id, "--not-done", "--refused", env=shop.env).code == 2
    assert inline.run("effects", "resolve", effect_id, "--not-done", "--reason", "never came", env=shop.env).code == 0
