"""Take the README's dashboard screenshots after running the demo for five minutes. Run `make screenshots`."""

from pillarbox_lab.demo.dashboard_tour import running_shop
from pillarbox_lab.demo.options import DemoOptions
from tests.integration.ops.dashboard.chromium import DESKTOP, chromium, wait_until_loaded
from tests.paths import ROOT

IMAGES = ROOT / "docs" / "images"


def main() -> None:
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
    main()
