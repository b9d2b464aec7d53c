"""The recipes for dead letters, middleware, effects, Flask and periodic events work with a real consumer."""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.docs.code_blocks import blocks
from tests.support.docs.guides import read_section, run_python
from tests.support.docs.quickstart import Reader
from tests.support.paths import ROOT, python_path

DOCS = ROOT / "docs"

SETUP = """
from sqlalchemy import text
from pillarbox import Event
from services.waiting import wait_until

box.install()
box.run_relay = box.run_consumers = True

def add(event):
    with box.database.begin() as connection:
        return str(box.add(connection, event, to="orders").id)

def query(sql):
    with box.database.connect() as connection:
        return connection.scalars(text(sql)).all()
"""


@pytest.fixture(autouse=True)
def _import_tests_in_children(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", python_path(ROOT))


def run_after_page(page: str, script: str, folder: Path) -> None:
    """Run the page's examples, and then the script."""
    examples = [code for directive, code in blocks(DOCS / page) if not directive]
    (folder / "example.py").write_text("\n".join([*examples, SETUP, script]))
    run_python(folder, "example.py")


def test_the_dead_letter_recipe_publishes_to_a_topic_and_the_dead_letter_holds_its_key(tmp_path: Path) -> None:
    script = """
reports = []
support = box.consumer("support", sources=["dead-letters"])
support.on("billing.failed")(lambda event: reports.append(event.payload))
send_invoice = lambda order: order["status"]
refused = add(Event({"status": 403}, type="order.created", key="1"))
add(Event({"status": 200}, type="order.created", key="1"))
add(Event({"status": 429}, type="order.created", key="2"))
states = "SELECT state FROM pillarbox_inbox_parked WHERE consumer = 'billing'"
states += " AND (attempts = 1 OR state = 'HELD') ORDER BY 1"
with box.running():
    wait_until(lambda: reports and query(states) == ["DEAD", "HELD", "RETRY"], what=lambda: str(query(states)))
assert reports == [{"id": refused, "type": "order.created", "error": "PermissionError: The account is closed."}]
"""
    run_after_page("reference/failures.md", script, tmp_path)


def test_the_scaling_example_fills_the_outbox_for_the_stock_consumer(tmp_path: Path) -> None:
    _, stock = next(iter(blocks(DOCS / "guides" / "consumers.md")))
    fill = dict(blocks(DOCS / "operations" / "scaling.md"))["file: fill.py"]
    (tmp_path / "stock.py").write_text(stock)
    (tmp_path / "fill.py").write_text(fill.replace("20_001", "501"))
    with closing(sqlite3.connect(tmp_path / "stock.db")) as database:
        database.executescript("CREATE TABLE stock (item, free); INSERT INTO stock VALUES ('tea', 500);")

        run_python(tmp_path, "-m", "pillarbox", "--app", "stock:box", "init")
        run_python(tmp_path, "fill.py")
        run_python(tmp_path, "-m", "pillarbox", "--app", "stock:box", "run", "--until-empty")

        assert database.execute("SELECT free FROM stock").fetchall() == [(0,)]


def test_the_request_id_and_the_tenant_follow_an_event_and_its_follow_up_event(tmp_path: Path) -> None:
    script = """
seen, sent = {}, {1: {"request_id": "r1", "tenant": "acme"}, 2: {}, 3: {"request_id": "r3"}}

@stock.on("first")
def add_follow_up(event: Received, session: Session):
    add_event(session, Event(event.payload, type="second"), to="orders")

stock.on("second")(lambda event: seen.update({event.payload["n"]: context.get()}))
for n, values in sent.items():
    context.set(values)
    with SessionLocal.begin() as session:
        add_event(session, Event({"n": n}, type="first", headers={"other": "x"}), to="orders")
with box.running():
    wait_until(lambda: len(seen) == 3)
assert seen == sent
"""
    run_after_page("guides/existing-code.md", script, tmp_path)


def test_a_new_mailer_sends_no_email_for_an_old_order(tmp_path: Path) -> None:
    script = """
emails = []
print = lambda message, event_id: emails.append(event_id)
add(OrderPlaced(1, "old"))
box.run_consumers = False
with box.running():
    wait_until(lambda: query("SELECT id FROM pillarbox_receipt"))
box.run_consumers = True
with box.running():
    wait_until(lambda: mailer.health().ready)
    new = add(OrderPlaced(1, "new"))
    wait_until(lambda: new in emails)
assert emails == [new]
"""
    run_after_page("guides/consumers.md", script, tmp_path)


def test_the_effect_recipes_repeat_no_call_and_refund_a_refused_shipment(tmp_path: Path) -> None:
    script = """
from contextlib import suppress

calls = []

def respond(request):
    if request.method == "POST":
        calls.append(request.url.path)
        if b"slow" in request.content:
            raise httpx.ReadTimeout("The response was lost.")
    return httpx.Response(402 if request.url.path == "/shipments" else 200, json={"id": "ch_42"})

provider = httpx.Client(base_url=provider.base_url, transport=httpx.MockTransport(respond))
for handler, payload in [(pay, {}), (refund_order, {"slow": True}), (send_invoice, {}), (send_gift, {})]:
    event = Received(payload)
    with suppress(httpx.ReadTimeout):
        handler(event)
    handler(event)
assert calls == ["/charges", "/refunds", "/invoices", "/charges", "/shipments", "/refunds"]
"""
    run_after_page("reference/effects.md", script, tmp_path)


def test_the_flask_guide_reserves_its_order_once(tmp_path: Path) -> None:
    with Reader(tmp_path, Path(sys.executable).parent) as reader:
        reader.follow(read_section(DOCS / "guides" / "fastapi.md", "Flask"))
        reader.stop()
    count = "from shop import *; app.app_context().push(); print([row.order_id for row in Reservation.query])"
    assert run_python(tmp_path, "-c", count) == "[1]\n"


def test_the_periodic_event_recipe_reaches_the_readme_application(tmp_path: Path) -> None:
    for page in (ROOT / "README.md", DOCS / "operations" / "deployment.md"):
        for directive, code in blocks(page):
            if directive.startswith("file: "):
                (tmp_path / directive.removeprefix("file: ")).write_text(code)
    run_python(tmp_path, "-c", "import runpy, shop; shop.box.install(); runpy.run_path('nightly.py')")
    query = "import sqlite3; print(*sqlite3.connect('shop.db').execute('SELECT event_type FROM pillarbox_event'))"
    assert run_python(tmp_path, "-c", query) == "('report.due',)\n"
