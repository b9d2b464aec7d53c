"""The FastAPI and Litestar examples pass their own tests and run under real servers with several workers."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest

from services.waiting import wait_until
from tests.support.frameworks.serving import count, listening, process
from tests.support.paths import ROOT, python_path


def process_options(example: str, folder: Path, **variables: str) -> dict[str, Any]:
    return {"cwd": folder, "env": os.environ | variables | {"PYTHONPATH": python_path(ROOT / "examples" / example)}}


def python(command_line: str) -> list[str]:
    return [sys.executable, "-m", *command_line.split()]


@pytest.mark.parametrize("example", ["fastapi", "litestar"])
@pytest.mark.long
def test_an_example_passes_its_own_test_without_publishing(example: str, tmp_path: Path) -> None:
    (tmp_path / "test_shop.py").write_text((ROOT / "examples" / example / "test_shop.py").read_text())
    subprocess.run(python("pytest -q"), check=True, timeout=100, **process_options(example, tmp_path))
    assert not list(tmp_path.glob("*.db"))


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("example", "driver", "server", "workers"),
    [
        ("fastapi", "psycopg", "gunicorn --preload -k uvicorn.workers.UvicornWorker --bind fd://", 4),
        ("fastapi", "psycopg", "uvicorn --timeout-worker-healthcheck 60 --fd ", 4),
        ("litestar", "asyncpg", "uvicorn --fd ", 1),
    ],
    ids=["gunicorn-preload", "uvicorn-workers", "litestar"],
)
@pytest.mark.long
def test_each_worker_runs_a_relay_and_releases_its_leases_at_shutdown(
    example: str, driver: str, server: str, workers: int, postgres_url: str, rabbitmq_url: str, tmp_path: Path
) -> None:
    options = process_options(
        example,
        tmp_path,
        DATABASE_URL=postgres_url.replace("psycopg", driver),
        BROKER_URL=f"{rabbitmq_url}?declare=classic",
    )
    if example == "fastapi":
        subprocess.run(python("shop"), check=True, timeout=60, **options)
    subprocess.run(python("pillarbox --app shop:box init"), check=True, timeout=60, **options)
    with (
        listening() as (socket, address),
        process(python(f"{server}{socket} --workers {workers} shop:app"), pass_fds=[socket], **options) as serving,
        httpx.Client(timeout=90, trust_env=False, headers={"Connection": "close"}) as client,
    ):
        for _ in range(20):
            client.post(f"{address}/items?name=lamp").raise_for_status()
        wait_until(
            lambda: (count(postgres_url, "pillarbox_relay"), count(postgres_url, "pillarbox_receipt")) == (workers, 20),
            interval=0.1,
        )
        with process(python("pillarbox --app shop:box consume search"), **options):
            wait_until(lambda: count(postgres_url, "item WHERE indexed") == 20, interval=0.1)
        serving.terminate()
        serving.wait(60)
    assert count(postgres_url, "pillarbox_partition WHERE owner <> ''") == 0


@pytest.mark.matrix("once")
def test_the_core_imports_no_framework_and_an_integration_names_the_missing_one() -> None:
    code = """if True:
        import importlib, sys, pytest
        sys.modules |= dict.fromkeys(["django", "litestar", "fastapi", "starlette", "sqlmodel"])
        from pillarbox import *
        for name in ("django", "litestar"):
            with pytest.raises(PillarboxError, match=f"PB-003.*pip install .*{name}"):
                importlib.import_module(f"pillarbox.frameworks.{name}")
    """
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
