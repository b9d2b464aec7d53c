"""`pillarbox config show`: every setting, its value and where that came from."""

from __future__ import annotations

from pillarbox.cli.command import Given, Result, command, group
from pillarbox.cli.output import table

app = group("Look at the settings.")


@app.command("show")
@command("database", "broker")
def show_settings(given: Given) -> Result:
    """Print each setting, its value and where it came from; URLs show only their safe parts."""
    loaded = given.load()
    settings = [(one.key, one.value, one.source) for one in loaded.settings()]
    value = {
        "file": str(loaded.file) if loaded.file else None,
        "settings": [dict(zip(("key", "value", "source"), one, strict=True)) for one in settings],
        "warnings": list(loaded.warnings),
    }
    return Result(value, lambda: table(("setting", "value", "from"), settings))
