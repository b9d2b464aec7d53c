"""Let a test's SQLAlchemy listeners see the statements that Pillarbox runs on the driver's cursor."""

import pytest

from pillarbox.db import raw_sql


def show_direct_statements(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raw_sql, "fetch_without_listeners", raw_sql.fetch)
