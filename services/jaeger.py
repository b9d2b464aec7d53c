"""Jaeger, which needs Go to build. The version on conda-forge is too old to receive OTLP."""

import os
from pathlib import Path

from services.cache import kept
from services.layout import Layout
from services.process import run

VERSION = "1.41.0"  # `go install` refuses recent versions, because their go.mod has a `replace` directive.


def program(layout: Layout) -> Path:
    """Return the path of Jaeger's all-in-one server. The first call builds it, which takes a few minutes."""

    def build(new: Path) -> None:
        package = f"github.com/jaegertracing/jaeger/cmd/all-in-one@v{VERSION}"
        command = ["go", "install", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w", package]  # for a faster build
        environment = {**os.environ, "GOBIN": str(new), "CGO_ENABLED": "0"}
        run(command, layout.path("log") / "jaeger-build.log", seconds=900, env=environment)

    return kept(layout.cache / f"jaeger-{VERSION}", build) / "all-in-one"
