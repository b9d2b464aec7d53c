"""The tasks that need their own environments: `make test-matrix`, `make dist` and a part of `make long`."""

import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import nox
from uv import find_uv_bin

UV = find_uv_bin()
PROJECT = nox.project.load_toml("pyproject.toml")
PYTHONS = nox.project.python_versions(PROJECT)  # from the classifiers
QUICK_TESTS = ["-n", "3", "--dist", "worksteal", "-m", "not integration and not long"]  # as in the Makefile

# What a user of each extra imports, directly or through a URL.
MODULES_BY_EXTRA = {
    "mysql": "pymysql, cryptography, pillarbox.db.drivers.private_pymysql",
    "postgres": "psycopg, pillarbox.db.drivers.private_psycopg",
    "kafka": "pillarbox.brokers.kafka.publisher, pillarbox.brokers.kafka.source",
    "rabbitmq": "pillarbox.brokers.rabbitmq.publisher, pillarbox.brokers.rabbitmq.source",
    "nats": "pillarbox.brokers.nats.publisher, pillarbox.brokers.nats.source",
    "redis": "pillarbox.brokers.redis.publisher, pillarbox.brokers.redis.source",
    "sqs": "pillarbox.brokers.sqs.publisher, pillarbox.brokers.sqs.source",
    "webhooks": "aiohttp, pillarbox.core.consumer.handlers.webhooks",
    "protobuf": "google.protobuf, pillarbox.events.schemas.codecs",
    "schema-registry": "confluent_kafka.schema_registry.avro, confluent_kafka.schema_registry.protobuf",
    "metrics": "prometheus_client, pillarbox.ops.telemetry.metrics",
    "traces": "opentelemetry.sdk.trace, pillarbox.core.tracing.spans",
    "lab": "pillarbox_lab.cli",
    "dashboard": "pillarbox.ops.dashboard.standalone",
    "alembic": "pillarbox.db.migrations.autogenerate",
    "django": "pillarbox.frameworks.django",
    "litestar": "pillarbox.frameworks.litestar",
    "celery": "pillarbox.frameworks.celery, pillarbox.brokers.tasks.celery",
    "dramatiq": "pillarbox.frameworks.dramatiq, pillarbox.brokers.tasks.dramatiq",
    "faststream": "pillarbox.frameworks.faststream",
    "all": "pillarbox.brokers.kafka.publisher, pillarbox.ops.dashboard.standalone",
}

# If micromamba is installed, it provides the interpreters. Otherwise uv uses the installed ones and downloads the rest.
nox.options.default_venv_backend = "micromamba|uv"
nox.options.error_on_missing_interpreters = True
HAS_MICROMAMBA = shutil.which("micromamba") is not None


@nox.session(python=PYTHONS)
def tests(session: nox.Session) -> None:
    """Run `make test` with the locked dependencies."""
    install_project(session, "requirements/test.txt")
    run_tests(session)


@nox.session(python=PYTHONS[0])
def lowest(session: nox.Session) -> None:
    """Run `make test` with the lowest declared version of each direct dependency."""
    install_project(session, "requirements/lowest.txt")
    doctests = "tests/docs/test_docstrings.py::test_the_examples_in_docstrings_run"
    run_tests(
        session,
        # These import FastStream or RocketMQ: see requirements/lowest-excludes.in.
        f"--deselect={doctests}[pillarbox.frameworks.faststream]",
        f"--deselect={doctests}[pillarbox.frameworks.private_faststream]",
        f"--deselect={doctests}[pillarbox_lab.clients.rocketmq]",
        "--ignore=tests/docs/test_public_api.py",
        "--ignore=tests/integration/frameworks/test_faststream.py",
        "--ignore=tests/unit/core/consumer/test_lazy_annotations.py",
    )


@nox.session(
    name="free-threaded",
    python="3.14" if HAS_MICROMAMBA else "3.14t",
    venv_params=["python-freethreading"] if HAS_MICROMAMBA else [],
)
def free_threaded(session: nox.Session) -> None:
    """Test the relay and the consumer without the global interpreter lock (GIL), and kill consumers on MySQL."""
    install_project(session, "requirements/test.txt", "--excludes=requirements/free-threaded-excludes.in")
    # A C extension that needs the GIL turns it on with a warning. This makes its import fail, also in child processes.
    session.env["PYTHONWARNINGS"] = "error:The global interpreter lock"
    session.run("python", "-c", "import sys, confluent_kafka, pillarbox, pymysql; assert not sys._is_gil_enabled()")
    run_tests(session, "tests/unit/core", "tests/conformance")

    pytest = ["pytest", "tests/crash/test_consumer_killed.py", "tests/crash/test_consumer_poison.py", "-n", "2"]
    pytest += ["-m", "not fault", "-k", "(mysql or kafka) and not group_protocol"]  # The Kafka tests use MySQL.
    with_servers = [sys.executable, "-m", "services", "run", "--no-fsync", "mysql", "kafka", "--"]
    command = pytest if "PILLARBOX_TEST_MYSQL" in os.environ else [*with_servers, *pytest]
    session.run(*command, *session.posargs, env={"PYTHONDONTWRITEBYTECODE": None}, external=True)


@nox.session(python=PYTHONS[-2], default=False)  # A new release often lacks wheels for the newest Python.
def newest(session: nox.Session) -> None:
    """Run the tests with the newest releases and pre-releases, ignoring the upper bounds in pyproject.toml.

    By default, this runs the tests of `make test`. Arguments for pytest can select others.
    """
    # The overrides also remove the bounds that test tools have. FastStream, for example, limits the broker clients.
    groups = [PROJECT["project"]["dependencies"], *PROJECT["project"]["optional-dependencies"].values()]
    uncapped = [re.sub(r",<[\d.]+", "", item) for group in groups for item in group if not item.startswith("pillarbox")]
    overrides = Path(session.create_tmp(), "overrides.txt")
    overrides.write_text("\n".join([*uncapped, "httpx<1"]))  # The tests use httpx, whose 1.0 previews have another API.
    options = ["--upgrade", "--prerelease=allow", f"--overrides={overrides}"]
    install(session, *options, "--requirement", "requirements/dev.in")
    install(session, "--no-deps", "--no-build-isolation", "--editable", ".", "--editable", "lab")
    run_uv(session, "pip", "list", "--python", f"{session.bin}/python")
    run_tests(session)


@nox.session(python="3.14", default=False)
def django(session: nox.Session) -> None:
    """Run every test of the Django integration on Django 6, which needs Python 3.12 or newer. Needs the servers."""
    install_project(session, "requirements/dev.txt")
    session.run("python", "-c", "import django.tasks; print('Django', django.__version__)")
    keywords = "django or test_guides or test_webhook_guide or test_the_integrations_accept or test_lazy_annotations"
    arguments = ["-n", "4", "--dist", "worksteal", "-m", "not fault", "-k", keywords, *session.posargs]
    files = sorted(path for path in Path("tests").rglob("test_*.py") if "django" in path.read_text())
    session.run("pytest", *arguments, *files, env={"PYTHONDONTWRITEBYTECODE": None})


@nox.session(default=False, venv_backend="uv")
def dist(session: nox.Session) -> None:
    """Build and check both distributions, then use them in clean environments as the docs describe."""
    install(session, "--require-hashes", "--requirement", "requirements/dist.txt")
    shutil.rmtree("dist", ignore_errors=True)
    for project in (".", "lab"):
        run_uv(session, "build", "--quiet", "--out-dir", "dist", project)  # builds the wheel from the sdist
    session.run("twine", "check", "--strict", *sorted(Path("dist").glob("pillarbox*")))

    (wheel,) = Path("dist").glob("pillarbox-*.whl")
    for extra in PROJECT["project"]["optional-dependencies"]:
        with clean_environment(session, f"{wheel}[{extra}]", "--find-links=dist") as programs:
            session.run(programs / "python", "-c", f"import {MODULES_BY_EXTRA[extra]}", external=True)

    # Without extras, which proves that the declared dependencies are enough.
    for source in (wheel, f"pillarbox @ git+{Path.cwd().as_uri()}"):
        with clean_environment(session, source) as programs:
            follow_page(session, "README.md", programs)

    quick_starts = {"sqlalchemy": [wheel], "django": [f"{wheel}[django]"], "fastapi": [wheel, "fastapi", "uvicorn"]}
    for name, requirements in quick_starts.items():
        with clean_environment(session, *requirements, "aiosqlite") as programs:
            follow_page(session, f"docs/getting-started/{name}.md", programs)


def list_ci_sessions() -> list[str]:
    """Return the sessions for the oldest and the newest Python, except for the version that `make test` uses."""
    current = f"{sys.version_info.major}.{sys.version_info.minor}"
    return [f"tests-{version}" for version in (PYTHONS[0], PYTHONS[-1]) if version != current]


@contextmanager
def clean_environment(session: nox.Session, *requirements: str | Path) -> Iterator[Path]:
    """Install the requirements into a temporary environment, and yield the folder of its programs."""
    with tempfile.TemporaryDirectory() as folder:
        run_uv(session, "venv", "--quiet", "--python", f"{session.bin}/python", folder)
        run_uv(session, "pip", "install", "--quiet", "--python", folder, *requirements)
        yield Path(folder, "bin")


def follow_page(session: nox.Session, page: str, programs: Path) -> None:
    session.run("python", "-m", "tests.support.docs.quickstart", page, "--bin", programs)


def install_project(session: nox.Session, lock: str, *options: str) -> None:
    install(session, *options, "--require-hashes", "--requirement", lock)
    install(session, "--no-deps", "--no-build-isolation", "--editable", ".", "--editable", "lab")


def install(session: nox.Session, *arguments: str) -> None:
    """Like `session.install`, but also uses uv in a micromamba environment, because pip is much slower."""
    session.run_install(
        UV, "pip", "install", "--python", f"{session.bin}/python", *arguments, external=True, silent=True
    )


def run_uv(session: nox.Session, *arguments: str | Path) -> None:
    session.run(UV, *arguments, external=True)


def run_tests(session: nox.Session, *arguments: str) -> None:
    # Without cached bytecode, every process that a test starts would compile its imports again.
    session.run("pytest", *QUICK_TESTS, *arguments, *session.posargs, env={"PYTHONDONTWRITEBYTECODE": None})
