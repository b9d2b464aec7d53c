"""`pillarbox erase` removes one person's data from every table, and leaves that of other tenants and services."""

from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, inspect

from pillarbox import Event, Outbox, install, relay_for
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.effects import Effects
from pillarbox.ops.repair import effects
from tests.support.cli.processes import Inline
from tests.support.cli.shop import Shop, parked_event

ANN, BOB = "ann@example.org", "bob@example.org"
on_every_database = pytest.mark.parametrize("database_name", ["sqlite", "postgres", "mysql"], indirect=True)


def tables_with(database: str, text: str) -> Iterator[str]:
    engine = create_own_engine(database)
    with engine.connect() as connection:
        for table in inspect(connection).get_table_names():
            values = [value for row in connection.exec_driver_sql(f"SELECT * FROM {table}") for value in row]
            if any(text in str(bytes(value) if isinstance(value, memoryview) else value) for value in values):
                yield table
    engine.dispose()


def publish(shop: Shop, address: str, user: int = 7) -> str:
    engine = create_own_engine(shop.database)
    with engine.begin() as connection:
        event = Event({"email": address}, type="user.created", aggregate=("user", user))
        added = Outbox(table_prefix=shop.table_prefix).add(connection, event, to="users")
    engine.dispose()
    if shop.broker:
        relay_for(shop.database, shop.broker).run(until_empty=True)
    return str(added.id)


def park(shop: Shop, event_id: str, address: str, user: int = 7) -> None:
    event = parked_event(event_id, event_id, f"IntegrityError: no country for {address}")
    shop.park(event._replace(headers={**event.headers, "aggregateType": "user", "aggregateId": str(user)}))


def fail_an_effect(shop: Shop, event_id: str, address: str) -> None:
    def send(key: str) -> None:
        raise TimeoutError(f"no answer for {address}")

    engine = create_engine(shop.database)
    with suppress(TimeoutError):
        Effects("mail", engine).call(event_id, "send", send)
    ((effect_id,),) = shop.rows(f"SELECT effect_id FROM pillarbox_inbox_effect WHERE event_id = '{event_id}'")
    with engine.begin() as connection:
        effects.resolve(connection, str(effect_id), effects.Decision("not_done", "bo", "checked", None))
    engine.dispose()


@on_every_database
def test_no_error_text_outlives_the_erasure_of_a_pruned_event(inline: Inline, database_url: str) -> None:
    shop = Shop.create(database_url, "database")
    pruned = publish(shop, ANN)
    park(shop, pruned, ANN)
    fail_an_effect(shop, pruned, ANN)
    for action in (["release"], ["discard", "--yes"]):
        assert inline.run("failures", *action, pruned, "--consumer", "stock", "--reason", "r", env=shop.env).code == 0
    assert {"pillarbox_inbox_repair", "pillarbox_inbox_audit"}.isdisjoint(tables_with(database_url, ANN))
    assert shop.rows("SELECT error FROM pillarbox_inbox_repair") == [("IntegrityError",)] * 2
    shop.execute("DELETE FROM pillarbox_event")
    kept = publish(shop, BOB, user=8)
    park(shop, kept, BOB, user=8)
    fail_an_effect(shop, kept, BOB)
    with_bob = set(tables_with(database_url, BOB))

    assert inline.run("erase", "user", "7", "--yes", "--include-unknown", env=shop.env).code == 0

    assert [*tables_with(database_url, ANN)] == []
    assert set(tables_with(database_url, BOB)) == with_bob >= {"pillarbox_inbox_effect", "pillarbox_inbox_parked"}


def look_up(shop: Shop, event_id: str, address: str, user: int = 7) -> None:
    """Store the address as the result of an effect."""
    engine = create_engine(shop.database)
    event = SimpleNamespace(id=event_id, aggregate=("user", str(user)))
    Effects("mail", engine).call(event, "look up", lambda key: address)
    engine.dispose()


@on_every_database
def test_the_results_of_effects_are_erased_after_their_event_was_pruned(inline: Inline, database_url: str) -> None:
    shop = Shop.create(database_url, "database")
    look_up(shop, "pruned-1", ANN)
    look_up(shop, "pruned-2", BOB, user=8)

    assert inline.run("erase", "user", "7", "--yes", "--include-unknown", "--json", env=shop.env).json["effects"] == 1

    assert [*tables_with(database_url, ANN)] == []
    assert [*tables_with(database_url, BOB)] == ["pillarbox_inbox_effect"]


@on_every_database
def test_error_texts_that_the_previous_release_has_stored_are_erased(inline: Inline, database_url: str) -> None:
    shop = Shop.create(database_url, "database")
    error, time = f"'KeyError: {ANN}'", "'2026-01-01 00:00:00'"
    shop.execute(
        "INSERT INTO pillarbox_inbox_repair (consumer, event_id, action, acted_at, acted_by, reason, attempts, error)"
        f" VALUES ('stock', 'pruned', 'replay', {time}, 'bo', 'fixed', 1, {error})"
    )
    for table, column in (("audit", "detail"), ("inbox_audit", "detail"), ("inbox_audit", "error")):
        shop.execute(
            f"INSERT INTO pillarbox_{table} (action_id, action, acted_at, acted_by, subject, reason, outcome, {column})"
            f" VALUES ('{column}', 'replay', {time}, 'bo', '', 'fixed', 'handler_failed', {error})"
        )

    assert inline.run("erase", "user", "7", "--yes", env=shop.env).code == 0

    assert [*tables_with(database_url, ANN)] == []
    assert shop.rows("SELECT reason, error FROM pillarbox_inbox_repair") == [("fixed", "KeyError")]


def create_tenants(inline: Inline, broker_file: str) -> tuple[Shop, Shop, str]:
    """Return two outboxes that each have a user 7 in one database broker, and the broker's database."""
    log = f"sqlite:///{inline.folder / broker_file}"
    acme = Shop.create(f"sqlite:///{inline.folder / 'acme.db'}", "database")
    globex = Shop.create(f"sqlite:///{inline.folder / 'globex.db'}", f"database+{log}")
    if acme.database != log:
        acme = Shop(acme.database, globex.broker)
    publish(acme, ANN)
    publish(globex, BOB)
    return acme, globex, log


@pytest.mark.matrix("once")
@pytest.mark.parametrize("broker_file", ["log.db", "acme.db"])
def test_another_tenant_keeps_its_message_in_a_shared_broker(inline: Inline, broker_file: str) -> None:
    acme, globex, log = create_tenants(inline, broker_file)
    (inline.folder / "pillarbox.toml").write_text(
        f'[outboxes.acme]\ndatabase = "{acme.database}"\nbroker = "{acme.broker}"\n'
        f'[outboxes.globex]\ndatabase = "{globex.database}"\nbroker = "{globex.broker}"\n'
    )

    result = inline.run("erase", "user", "7", "--outbox", "acme", "--yes", "--include-unknown", "--json")

    assert (result.code, result.json["events"]) == (0, 1)
    assert [*tables_with(log, ANN), *tables_with(acme.database, ANN)] == []
    assert [*tables_with(log, BOB)] == ["pillarbox_broker_message"]


def test_a_message_of_an_unknown_outbox_is_reported_and_erased_only_on_request(inline: Inline) -> None:
    acme, _, log = create_tenants(inline, "log.db")

    result = inline.run("erase", "user", "7", "--yes", env=acme.env)

    assert (result.code, "Not erased: 1 event" in result.out) == (1, True)
    assert ([*tables_with(log, ANN)], [*tables_with(log, BOB)]) == ([], ["pillarbox_broker_message"])
    assert inline.run("erase", "user", "7", "--yes", "--include-unknown", env=acme.env).code == 0
    assert [*tables_with(log, BOB)] == []


def test_a_service_that_no_setting_names_keeps_its_message_dead_letter_and_effect(inline: Inline) -> None:
    acme, _, database = create_tenants(inline, "acme.db")
    own_id, foreign_id = publish(acme, ANN), "from-the-forum"
    for event_id, address in ((own_id, ANN), (foreign_id, BOB)):
        park(acme, event_id, address)
    look_up(acme, own_id, ANN)
    look_up(acme, "also-from-the-forum", BOB)
    with_bob = {"pillarbox_broker_message", "pillarbox_inbox_parked", "pillarbox_inbox_effect"}

    for options in (["--dry-run"], ["--yes"]):
        result = inline.run("erase", "user", "7", *options, "--cancel-unsent", "--json", env=acme.env)
        assert (result.code, *map(result.json.get, ("events", "parked", "effects", "unknown"))) == (1, 2, 1, 1, 3)

    assert ([*tables_with(database, ANN)], {*tables_with(database, BOB)}) == ([], with_bob)
    assert inline.run("erase", "user", "7", "--yes", "--include-unknown", "--cancel-unsent", env=acme.env).code == 0
    assert [*tables_with(database, BOB)] == []


@pytest.mark.matrix("once")
@pytest.mark.parametrize(("parts", "code"), [(["inbox"], 1), (["outbox", "inbox"], 0)], ids=["inbox", "both"])
def test_selecting_only_the_consumer_names_the_outbox_to_select(inline: Inline, parts: list[str], code: int) -> None:
    shop = Shop.create(f"sqlite:///{inline.folder / 'shop.db'}", "")
    mail = Shop(f"sqlite:///{inline.folder / 'mail.db'}", "")
    install(mail.database, parts)
    park(mail, publish(shop, ANN), ANN)
    (inline.folder / "pillarbox.toml").write_text(
        f'[outboxes.shop]\ndatabase = "{shop.database}"\n[outboxes.mail]\ndatabase = "{mail.database}"\n'
    )
    erase = ("erase", "user", "7", "--yes", "--cancel-unsent")

    for options in ((), ("--include-unknown",)):
        left = inline.run(*erase, "--outbox", "mail", *options)
        assert (left.code, "1 event of the outbox shop" in left.out, "No event" in left.out) == (code, True, False)
        assert [*tables_with(mail.database, ANN)] == ["pillarbox_inbox_parked"]
    assert inline.run("unpublish", "products", "--outbox", "mail", "--yes").code == 1

    assert inline.run(*erase, "--outbox", "shop", "--inbox", mail.database).code == 0
    assert [*tables_with(mail.database, ANN), *tables_with(shop.database, ANN)] == []


def test_selecting_only_an_inbox_fails_while_the_broker_has_the_message(inline: Inline) -> None:
    _, _, log = create_tenants(inline, "log.db")
    mail = f"sqlite:///{inline.folder / 'mail.db'}"
    install(mail, ["inbox"])
    (inline.folder / "pillarbox.toml").write_text(
        f'broker = "database+{log}"\n[outboxes.mail]\ndatabase = "{mail}"\n'
        + "".join(f'[outboxes.{name}]\ndatabase = "sqlite:///{name}.db"\n' for name in ("acme", "globex"))
    )

    left = inline.run("erase", "user", "7", "--outbox", "mail", "--yes", "--json")
    assert (left.code, left.json["others"], left.json["unknown"]) == (1, {"acme": 1, "globex": 1}, 0)


@pytest.mark.parametrize("inbox_is_separate", [False, True])
def test_a_tenant_without_the_aggregate_succeeds_beside_one_that_has_it(
    inline: Inline, inbox_is_separate: bool
) -> None:
    shared, separate = (f"sqlite:///{inline.folder / name}" for name in ("shared.db", "separate.db"))
    Shop.create(shared, "", "acme_")
    globex = Shop.create(shared, "", "globex_")
    consumer = Shop.create(separate, "") if inbox_is_separate else globex
    park(consumer, publish(globex, BOB), BOB)
    (inline.folder / "pillarbox.toml").write_text(
        "".join(f'[outboxes.{name}]\ndatabase = "{shared}"\ntable_prefix = "{name}_"\n' for name in ("acme", "globex"))
    )

    options = ("--outbox", "acme", "--inbox", consumer.database, "--include-unknown", "--yes")
    assert inline.run("erase", "user", "7", *options).code == 0
    assert "pillarbox_inbox_parked" in tables_with(consumer.database, BOB)


def test_another_tenant_keeps_its_dead_letter_in_a_shared_inbox(inline: Inline, sqlite_url: str) -> None:
    settings = 'broker = "database"\n'
    for name, address in (("acme", ANN), ("globex", BOB)):
        shop = Shop.create(sqlite_url, "", f"{name}_")
        park(shop, publish(shop, address), address)
        settings += f'[outboxes.{name}]\ndatabase = "{sqlite_url}"\ntable_prefix = "{name}_"\n'
    (inline.folder / "pillarbox.toml").write_text(settings)

    assert inline.run("erase", "user", "7", "--outbox", "acme", "--yes", "--cancel-unsent").code == 0

    assert [*tables_with(sqlite_url, ANN)] == []
    assert "pillarbox_inbox_parked" in tables_with(sqlite_url, BOB)


def test_in_a_shared_inbox_the_effects_of_a_pruned_event_are_erased_only_on_request(
    inline: Inline, sqlite_url: str
) -> None:
    settings = 'broker = "database"\n'
    for name in ("acme", "globex"):
        shop = Shop.create(sqlite_url, "", f"{name}_")
        settings += f'[outboxes.{name}]\ndatabase = "{sqlite_url}"\ntable_prefix = "{name}_"\n'
    (inline.folder / "pillarbox.toml").write_text(settings)
    look_up(shop, publish(shop, "another address"), BOB)
    look_up(shop, "pruned", ANN)
    erase = ("erase", "user", "7", "--outbox", "acme", "--yes", "--json")

    refused = inline.run(*erase)
    assert (refused.code, refused.json["unknown"], refused.json["effects"]) == (1, 1, 0)

    assert inline.run(*erase, "--include-unknown").code == 0
    assert [*tables_with(sqlite_url, ANN)] == []
    assert [*tables_with(sqlite_url, BOB)] == ["pillarbox_inbox_effect"]
