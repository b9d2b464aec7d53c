"""`pillarbox cancel`, `pillarbox redirect` and `pillarbox erase`, and what the other commands then report."""

from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop
from tests.support.ops.repairs import TOMORROW


def test_cancel_exits_with_0_only_if_the_event_will_never_be_published(shop: Shop, inline: Inline) -> None:
    (scheduled,), (immediate,) = shop.add_events(1, available_at=TOMORROW), shop.add_events(1)
    assert inline.run("cancel", scheduled, "--by", "ann", "--reason", "paid", env=shop.env).code == 0
    too_late = inline.run("cancel", immediate, env=shop.env)
    assert (too_late.code, too_late.out[:8]) == (1, "Too late")
    assert inline.run("relay", "--until-empty", env=shop.env).code == 0
    trace = inline.run("trace", scheduled, env=shop.env)
    assert trace.code == 0
    assert "canceled for orders by ann" in " ".join(trace.out.split())


def test_redirect_needs_a_confirmation(shop: Shop, inline: Inline) -> None:
    event_id, _ = shop.add_events(2, to="ordres")
    assert inline.run("redirect", "ordres", "orders", env=shop.env).code == 2
    assert inline.run("redirect", "ordres", "orders", "--dry-run", "--json", env=shop.env).json["events"] == 2
    assert shop.rows("SELECT DISTINCT destination FROM pillarbox_event") == [("ordres",)]
    assert inline.run("redirect", "ordres", "orders", "--yes", "--by", "ann", env=shop.env).code == 0
    assert "redirected to orders by ann" in " ".join(inline.run("trace", event_id, env=shop.env).out.split())
    assert inline.run("redirect", "ordres", "orders", "--yes", env=shop.env).code == 1


def test_erase_states_what_remains_and_the_event_is_not_reported_as_lost(shop: Shop, inline: Inline) -> None:
    (event_id,) = shop.add_events(1)
    assert "PB-159" in inline.run("erase", "order", "0", "--yes", env=shop.env).err
    shop.send_all()  # The broker does not have the event.
    dry_run = inline.run("erase", "order", "0", "--dry-run", env=shop.env).out
    assert "1 event and 0 external effects would be erased" in dry_run
    assert "(destinations: orders)" in " ".join(dry_run.split())
    assert shop.rows("SELECT payload FROM pillarbox_event") != [(b"",)]

    assert "No event has this aggregate" in inline.run("erase", "Order", "0", "--yes", env=shop.env).out
    assert inline.run("erase", "order", "0", "--yes", env=shop.env).code == 0
    assert shop.rows("SELECT payload FROM pillarbox_event") == [(b"",)]
    assert "payload was erased" in inline.run("trace", event_id, env=shop.env).out
    assert "erased, so not checked" in inline.run("reconcile", env=shop.env).out
