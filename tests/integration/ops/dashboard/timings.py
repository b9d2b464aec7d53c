"""Measure how many milliseconds each dashboard screen takes. The outbox is only read.

Run it as `python -m tests.integration.ops.dashboard.timings URL`. "Cold" means that the cache is empty and every
panel is waited for. "Shared" means that another request has just filled the cache.
"""

import os
import re
import secrets
import sys
import time
from contextlib import closing
from statistics import median

from pillarbox.ops.dashboard import DashboardOptions, User, cache, screens
from pillarbox.ops.dashboard.http import Request
from pillarbox.ops.dashboard.site import Site
from pillarbox.support.config import Config
from tests.support.ops.dashboard import SCREENS


def timed(site: Site, link: str) -> tuple[float, str]:
    path, _, query = link.partition("?")
    started_at = time.perf_counter()
    html = site.handle(Request("GET", path, query, {}, User("ann", "operator"))).body.decode()
    seconds = time.perf_counter() - started_at
    assert 'class="fresh"' in html or "Searched " in html, html
    assert "card unavailable" not in html, html
    site.sources.status().result()  # let the query finish, so that it does not affect the next measurement
    return 1000 * seconds, html


def main(database: str) -> None:
    cache.WAIT_SECONDS = screens.SHORT_WAIT_SECONDS = 60
    with closing(Site(Config(database=database), DashboardOptions(), secrets.token_hex())) as site:
        for link in (*SCREENS, "events?q=nowhere", re.findall(r'event\?id=[^"]+', timed(site, "events")[1])[0]):
            timed(site, link)
            started_at = time.process_time()
            cold = [site.sources.clear_cache() or timed(site, link)[0] for _ in range(3)]
            cpu = 1000 * (time.process_time() - started_at) / len(cold)
            shared = median(timed(site, link)[0] for _ in range(5))
            print(
                f"{link[:16]:16} cold {median(cold):5.0f} (at most {max(cold):5.0f}, CPU {cpu:3.0f}),"
                f" shared {shared:4.0f}"
            )
    print(f"load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main(sys.argv[1])
