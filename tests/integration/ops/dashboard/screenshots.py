"""Take the dashboard screenshots for the README and the documentation. Run `make screenshots`."""

from contextlib import ExitStack, chdir
from pathlib import Path
from runpy import run_path
from tempfile import TemporaryDirectory

from playwright.sync_api import Route

from pillarbox import Consumer
from pillarbox_lab.demo.dashboard_tour import running_shop
from pillarbox_lab.demo.options import DemoOptions
from tests.support.cli.shop import Shop
from tests.support.ops.chromium import DESKTOP, chromium, wait_until_loaded
from tests.support.ops.dashboard import DashboardHarness
from tests.support.paths import ROOT

IMAGES = ROOT / "docs" / "images"
MARGIN = 20
SHOP = """\
PRICES = {"lamp": 49, "desk": 320}

def reserve(event):
    price = PRICES[event.payload["item"]]
"""


def capture_failed_handler() -> None:
    """Let a handler fail, and capture only the heading and the failure for the README."""
    with TemporaryDirectory() as folder, ExitStack() as stack, chromium() as browser:
        dashboard = DashboardHarness(Shop.create(f"sqlite:///{folder}/shop.db", "database"), stack)
        dashboard.add("1", "2", "3", payload={"item": "fan"})
        dashboard.relay().run(until_empty=True)
        fail_in_handler(dashboard.shop, Path(folder))
        client = dashboard.open().client

        def respond(route: Route) -> None:
            response = client.get(route.request.url)
            route.fulfill(body=response.content, content_type=response.headers["content-type"])

        page = browser.new_page(viewport={"width": 900, "height": 700}, device_scale_factor=2, locale="en")
        page.route("**/*", respond)
        page.goto("http://127.0.0.1/ops/outbox/failures")
        wait_until_loaded(page)
        page.get_by_text("Traceback", exact=True).click()
        page.mouse.move(0, 0)
        heading, card = page.locator("h1").bounding_box(), page.locator("article").bounding_box()
        assert heading
        assert card
        top, bottom = heading["y"] - MARGIN, card["y"] + card["height"] + MARGIN
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            clip = {"x": 0, "y": top, "width": 900, "height": bottom - top}
            page.screenshot(path=IMAGES / f"failed-handler-{scheme}.png", clip=clip)


def fail_in_handler(shop: Shop, folder: Path) -> None:
    (folder / "shop.py").write_text(SHOP)
    consumer = Consumer("stock", database=shop.database, broker=shop.broker, sources=["orders"])
    with chdir(folder):  # The traceback then has a short path.
        consumer.on("order.created")(run_path("shop.py")["reserve"])
        with consumer.start() as running:
            running.wait_until(lambda: running.stats.acknowledged == 3, timeout=60)


def capture_overview() -> None:
    """Run the demo for five minutes, so that the graphs have data."""
    urls: list[str] = []
    with running_shop(DemoOptions(), urls.append) as shop, chromium() as browser:
        page = browser.new_page(viewport=DESKTOP, device_scale_factor=1.5, locale="en", timezone_id="Europe/Berlin")
        shop.take_orders(200)
        shop.issue_large_invoices()
        shop.take_orders(20)
        page.goto(urls[-1])
        wait_until_loaded(page)
        page.get_by_role("link", name="Acknowledge").last.click()
        page.fill("[name=reason]", "raising the limit")
        page.get_by_role("button", name="Acknowledge").click()
        shop.take_orders(70)
        page.goto(urls[-1])
        wait_until_loaded(page)
        page.evaluate("document.fonts.ready")
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            page.screenshot(path=IMAGES / f"dashboard-{scheme}.png", full_page=True)


if __name__ == "__main__":
    capture_failed_handler()
    capture_overview()
