"""Each dashboard action applies once, to exactly the events that were shown, and is written to the audit log."""

from concurrent.futures import ThreadPoolExecutor

from tests.acceptance.processes import Inline
from tests.integration.dashboard.harness import Office, on_servers
from tests.waiting import wait_until


@on_servers
def test_concurrent_replays_by_two_operators_replay_the_counted_events_once(office: Office) -> None:
    office.block("a", "b", "c", behind=2)
    forms = [office.open("dead", name).click("Replay…") for name in ("ann", "bo")]
    forms[0].says("Replay 3 events?", "6 events of 3 keys, in order", "no No relay is running")
    office.block("later")

    with ThreadPoolExecutor() as pool:
        pages = [*pool.map(lambda form: form.send(), forms)]

    ((first, count),) = office.shop.rows("SELECT replayed_by, COUNT(*) FROM outbox_replay GROUP BY replayed_by")
    assert count == 3
    assert [f"{first} acted first" in page.text for page in pages] == [first == "bo", first == "ann"]
    assert pages[0].go("log").says("it is fixed").text.count("Replayed 3 events") == 1
    office.relay().run(until_empty=True)
    assert office.states() == {"SENT": 9, "DEAD": 1}


def test_canary_replay_shows_whether_the_rest_would_succeed(office: Office) -> None:
    office.block("a", "b", "c")
    form = office.open("dead").click("Replay…")
    with office.relay(100).started():
        form = form.send(first="1").says("it failed again", "Replay 3 events?")
    with office.relay().started():
        form.send(first="1").says("the broker confirmed it", "yes The broker", "Replay 2 events?")
    assert office.states() == {"SENT": 1, "DEAD": 2}


def test_discard_applies_to_one_reason_and_requires_typing_the_count(office: Office) -> None:
    for keys, error in (("ab", "too large"), ("c", "too large, and malformed")):
        office.add(*keys)
        office.shop.kill_all(error)
    form = office.open("dead").says("3 dead letters, 2 reasons").click("Discard…")

    assert form.send(number="3").status == form.send(number="2", reason=" \u200b").status == 400
    assert office.states() == {"DEAD": 3}
    form.send(number="2").says("Discarded 2 events")
    assert office.states() == {"DISCARDED": 2, "DEAD": 1}


@on_servers
def test_skip_and_release_show_their_consequences_and_a_stale_form_does_nothing(office: Office, inline: Inline) -> None:
    office.block("a", "a", "a", behind=1)
    stale_form = office.open("waiting").click("Skip…").says("5 events that waited")
    inline.run("holds", "skip", "a", "--by", "cy", "--reason", "by command", env=office.shop.env)
    office.relay(100).run(until_empty=True)

    overview = stale_form.send(number="1").says("Nothing was done")
    overview.click("Skip…").says("4 events that waited").send(number="1").says("Skipped")
    office.relay(100).run(until_empty=True)
    overview.click("Release…").says("stays a dead letter").send().go("log").says("Released a key", "by command")
    office.relay(100).run(until_empty=True)
    assert office.states() == {"DISCARDED": 2, "DEAD": 1, "SENT": 3}


def test_acknowledgement_is_visible_to_others_and_orphans_are_requeued(office: Office) -> None:
    office.add("a", "b")
    office.shop.execute("DELETE FROM outbox_ready")
    overview = office.open().says("will never be published").click("Acknowledge").send(reason="asking the DBA")

    office.open(user="viewer").says("Acknowledged by ann asking the DBA")
    overview.click("Review and requeue").send().says("Requeued 2 events")
    office.relay().run(until_empty=True)
    assert office.states() == {"SENT": 2}


@on_servers
def test_consumer_dead_letters_are_replayed_or_closed_and_effects_are_resolved(office: Office) -> None:
    ids = office.add("a", "b", payload={"poison": "no such article"})
    office.relay().run(until_empty=True)
    with office.consumer().start(60):
        wait_until(lambda: office.shop.rows("SELECT COUNT(*) FROM inbox_effect WHERE state = 'dead'") == [(2,)], 60)
        form = office.open("dead").says("no such article").click("Replay…")
        office.fixed = True
        form.send(first="1").says("the consumer applied it", "Replay 1 event to stock?")
    form.go("dead").click("Close the consumers").send().go("dead").says("No dead letters")

    office.add_effect_in_doubt(ids[0])
    form = form.go("consumers").says("1 effect is in doubt").click("Resolve…")
    for answer in ("paid", "[" * 1_900):
        form = form.send(verdict="done", answer=answer).says("Nothing was changed", "PB-010")
    form.send(verdict="perhaps").says("PB-001").send(verdict="done", answer="7").says("Resolved", "replay it")
    assert office.shop.rows("SELECT state, answer FROM inbox_effect WHERE step = 'charge'") == [("done", "7")]
