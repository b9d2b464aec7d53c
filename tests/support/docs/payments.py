"""Import the files of the payment guide and of its reference page."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

import pytest

from pillarbox.support import test_mode
from tests.support.docs.guides import write_files
from tests.support.servers.payment_server import Bank


@contextmanager
def import_payment_guide(
    database: str, bank: Bank, folder: Path, monkeypatch: pytest.MonkeyPatch, *, slow_form: bool = False
) -> Iterator[dict[str, ModuleType]]:
    """Yield the modules `models`, `shop`, `billing` and `checkout`, after creating their tables."""
    write_files("external-effects", folder)
    write_files("../reference/effects", folder)
    (folder / "shop.py").write_text(Path(__file__).with_name("payment_shop.py").read_text())
    if slow_form:
        before, _, rest = (folder / "billing.py").read_text().partition('@billing.on("payment.requested")')
        after = rest.partition("\n\n")[2]
        (folder / "billing.py").write_text(f"{before}{(folder / 'slow_pay.py').read_text()}\n{after}")
    monkeypatch.setenv("SHOP_DATABASE", database)
    monkeypatch.setenv("SHOP_PROVIDER", bank.url)
    monkeypatch.setattr(test_mode, "enabled", False)
    modules = {name: ModuleType(name) for name in ("models", "shop", "billing", "checkout")}
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)
        exec((folder / f"{name}.py").read_text(), vars(module))
    shop = modules["shop"]
    shop.box.install()
    modules["models"].Order.__table__.c.id.autoincrement = False  # MySQL would replace the ID 0.
    modules["models"].Base.metadata.create_all(shop.engine)
    try:
        yield modules
    finally:
        shop.provider.close()
        shop.engine.dispose()
