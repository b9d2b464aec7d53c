"""`python -m docs_build [--serve]`: build and check the site, or serve it."""

import argparse
import json
import shutil
import subprocess
import sys

from docs_build.paths import ROOT, SITE
from docs_build.site_check import find_problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m docs_build", description="Build the documentation site.")
    parser.add_argument("--serve", nargs="?", const="127.0.0.1:8000", metavar="HOST:PORT", help="serve a live preview")
    address = parser.parse_args().serve

    if address:
        return run_zensical("serve", "--dev-addr", address)

    shutil.rmtree(SITE, ignore_errors=True)
    if status := run_zensical("build", "--clean", "--strict"):
        return status
    enable_chinese_search()
    enable_partial_matches()
    problems = find_problems(SITE)
    print("\n".join(problems) or f"The site is in {SITE}.")
    return 1 if problems else 0


def enable_chinese_search() -> None:
    """Make the search split Chinese text into words. Zensical does that only if the whole site is Chinese."""
    path = SITE / "search.json"
    index = json.loads(path.read_text(encoding="utf-8"))
    index["config"]["lang"].append("zh")
    path.write_text(json.dumps(index, ensure_ascii=False), encoding="utf-8")


def enable_partial_matches() -> None:
    """Make the search also list sections that lack some of the words. Zensical has no option for that."""
    (worker,) = SITE.glob("assets/javascripts/workers/search.*.js")
    script = (ROOT / "docs_build" / "partial_matches.js").read_text(encoding="utf-8")
    with worker.open("a", encoding="utf-8") as file:
        file.write(f"\n{script}")


def run_zensical(*arguments: str) -> int:
    return subprocess.run([sys.executable, "-m", "zensical", *arguments], cwd=ROOT, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
