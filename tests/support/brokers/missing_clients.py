"""Makes a broker's client library look as if it were not installed."""

import sys

import pytest

import pillarbox.brokers


def hide_client(monkeypatch: pytest.MonkeyPatch, client: str, adapter: str) -> None:
    """Make importing the package ``client`` fail, and have Pillarbox import its adapter again, until the test ends."""
    for name in [name for name in sys.modules if name.startswith((client, f"pillarbox.brokers.{adapter}"))]:
        monkeypatch.delitem(sys.modules, name)
    # The new import also replaces this attribute, through which later tests patch the adapter's modules.
    monkeypatch.delattr(pillarbox.brokers, adapter, raising=False)
    monkeypatch.setitem(sys.modules, client, None)
