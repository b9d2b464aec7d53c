"""Databases that earlier releases have written. ``README.md`` lists their formats and contents."""

import re
from pathlib import Path

from sqlalchemy import make_url

from pillarbox.db.naming import Naming
from tests.support.databases.revisions import run_script

FOLDER = Path(__file__).parent
FORMATS = sorted(folder.name for folder in FOLDER.glob("revision-*"))


def load_sample(url: str, name: str, table_prefix: str = "") -> None:
    """Load a sample into an empty database. It appears to be years old, so that no test depends on today's date."""
    script = (FOLDER / name / f"{make_url(url).get_backend_name()}.sql").read_text(encoding="utf-8")
    script = re.sub(r"'202\d(-\d\d-\d\d )", r"'2020\1", script)
    run_script(url, Naming(table_prefix)(script))
