"""No part of a password appears in an error, even if its special characters are not percent-encoded."""

import logging
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import pytest
from celery import Celery, Signature
from sqlalchemy import create_engine, make_url

from pillarbox import install, relay_for
from pillarbox.brokers.tasks.discovery import load_applications
from pillarbox.brokers.tasks.publisher import TaskPublisher
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.urls import parse_url
from pillarbox.errors import DatabaseUnavailableError, InvalidUrlError, PillarboxError
from pillarbox.frameworks.celery import delay
from pillarbox.support.config import Config
from pillarbox.support.config.locations import describe_location
from pillarbox.wiring.brokers import create_publisher
from pillarbox.wiring.databases import check_database_responds

PASSWORD_PARTS = re.compile(r"zq9|48151", re.IGNORECASE)
SEPARATORS = "/;?#&@"
TAILS = ("Zq9b", "Zq9b=Zq9c")

SIMPLE_PASSWORDS = ["".join(parts) for parts in product(["Zq9a"], SEPARATORS, TAILS)]
PASSWORDS = [
    *SIMPLE_PASSWORDS,
    *("".join(parts) for parts in product(["", "48151", "Zq9a@Zq9d"], SEPARATORS, TAILS)),  # These can parse as a host.
    "Zq9a[Zq9b]",
]

DRAMATIQ_MODULE = """
import os

from dramatiq.brokers.{module} import {name}
from pillarbox.frameworks.dramatiq import configure

broker = {name}(url=os.environ["SHOP_BROKER"], middleware=[]{options})
configure(broker)
"""


@pytest.fixture(autouse=True)
def _check_log(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    caplog.set_level(logging.DEBUG, "pillarbox")
    yield
    records = [record for record in caplog.get_records("call") if record.name.startswith("pillarbox")]
    assert not [record.getMessage() for record in records if PASSWORD_PARTS.search(record.getMessage())]


def find_leaks(template: str, use: Callable[[str], object], passwords: list[str] = PASSWORDS) -> dict[str, str]:
    """Return the results and the tracebacks of `use` that contain a part of the password, by password."""
    leaks = {}
    for password in passwords:
        url = template.format(password)
        try:
            text = str(use(url))
        except PillarboxError as error:
            text = "".join(traceback.format_exception(error))

        if PASSWORD_PARTS.search(text + describe_location(url)):
            leaks[password] = text[-300:]
    return leaks


@pytest.mark.parametrize("scheme", ["postgresql", "postgresql+psycopg2", "mysql", "mariadb"])
@pytest.mark.parametrize("rest", ["app:{}@127.0.0.1:1/shop", "127.0.0.1:1/shop?user=app&password={}"])
def test_a_databases_errors_hide_the_password(scheme: str, rest: str) -> None:
    assert not find_leaks(f"{scheme}://{rest}", lambda url: check_database_responds(Config(database=url)))


@pytest.mark.parametrize("location", ["app@127.0.0.1:1", "127.0.0.1:1"])
def test_an_engines_errors_hide_a_password_option_with_an_at_sign(location: str) -> None:
    def connect(url: str) -> None:
        check_database_responds(Config(database=create_engine(url)))

    assert not find_leaks(f"postgresql+psycopg://{location}/shop?password={{}}", connect, ["Zq9a@Zq9b"])


@pytest.mark.parametrize("location", ["127.0.0.1:1/shop", "127.0.0.1"])
def test_an_engines_errors_hide_the_end_of_a_password_with_an_at_sign_and_a_slash(location: str) -> None:
    engine = create_engine(f"postgresql+psycopg://app:Zq9a@127.0.0.1:1/Zq9b@{location}")

    with pytest.raises(InvalidUrlError, match="%40") as refusal:
        check_database_responds(Config(database=engine))
    assert not PASSWORD_PARTS.search(str(refusal.value))


@pytest.mark.parametrize("scheme", ["postgresql+psycopg", "mysql+pymysql"])
def test_an_applications_own_engine_is_shown_without_the_end_of_its_password(scheme: str, tmp_path: Path) -> None:
    socket = "host" if scheme.startswith("postgresql") else "unix_socket"
    engine = create_engine(f"{scheme}://app:Zq9a@Zq9d:48151/Zq9b@db/shop?{socket}={tmp_path}/missing")

    with pytest.raises(DatabaseUnavailableError, match="%40") as failure:
        Transactions(engine, tries=1).read(lambda connection: None)
    assert not PASSWORD_PARTS.search(f"{failure.value} {describe_location(engine)}")

    with pytest.raises(DatabaseUnavailableError, match="%40") as failure:
        install(engine)
    assert not PASSWORD_PARTS.search("".join(traceback.format_exception(failure.value)))


def test_an_engine_may_select_a_server_of_vitess() -> None:
    assert parse_url(make_url("mysql://app:secret@127.0.0.1:1/shop@primary")).database == "shop@primary"
    assert "127.0.0.1:1/shop" in describe_location(make_url("mysql://app:secret@127.0.0.1:1/shop%40primary"))


@pytest.mark.parametrize(
    "template",
    [
        *(f"{scheme}://app:{{}}@127.0.0.1:1" for scheme in ("amqp", "nats", "redis", "database+postgresql")),
        *(f"{scheme}://127.0.0.1:1?password={{}}" for scheme in ("amqp", "nats", "redis")),
        "nats://{}@127.0.0.1:1",
        "sqs://app:{}@eu-west-1",
        "sns://app:{}@eu-west-1",
    ],
)
def test_a_brokers_errors_hide_the_password(template: str) -> None:
    def connect(url: str) -> None:
        with closing(create_publisher(Config(broker=url))) as publisher:
            publisher.open()

    assert not find_leaks(template, connect)


@pytest.mark.parametrize("template", ["kafka://app:{}@127.0.0.1:1", "kafka://127.0.0.1:1?sasl.password={}"])
def test_kafkas_errors_hide_the_password(template: str) -> None:
    def connect(url: str) -> None:
        with closing(create_publisher(Config(broker=url, relay={"broker_timeout": 0.1}))) as publisher:
            publisher.open()

    # Each URL that the client accepts costs a timeout.
    assert not find_leaks(template, connect, ["Zq9a/Zq9b", "Zq9a#Zq9b", "48151?Zq9b=Zq9c", "Zq9a&Zq9b=Zq9c;@"])


def connect_to_task_broker(setting: object) -> str:
    (application,) = load_applications([setting]).values()
    if not application.problem:
        with closing(TaskPublisher(application, timeout=1.0)) as publisher:
            publisher.open()
    return f"{application.identity} {application.problem}"


@pytest.mark.parametrize(
    "template", ["redis://:{}@127.0.0.1:1/0", "amqp://app:{}@127.0.0.1:1//", "amqp://127.0.0.1:1;amqp://app:{}@[::1]:1"]
)
def test_celerys_errors_hide_the_password(template: str) -> None:
    def connect(url: str) -> str:
        return connect_to_task_broker(Celery("shop", broker=url, set_as_current=False, fixups=[]))

    assert not find_leaks(template, connect)


def test_celerys_errors_hide_a_password_that_is_an_option() -> None:
    def connect(url: str) -> str:
        return connect_to_task_broker(Celery("shop", broker=url, set_as_current=False, fixups=[]))

    assert not find_leaks("redis://127.0.0.1:1/0?password={}", connect, SIMPLE_PASSWORDS)


@pytest.mark.parametrize("setting", ["broker", "backend"])
def test_delay_refuses_a_malformed_url_without_quoting_it(setting: str, sqlite_url: str) -> None:
    urls = {"broker": "redis://127.0.0.1:1", setting: "redis://:Zq9a/Zq9b@127.0.0.1:1"}
    app = Celery("shop", **urls, set_as_current=False, fixups=[])
    engine = create_engine(sqlite_url)
    install(engine)

    with engine.begin() as connection, pytest.raises(InvalidUrlError, match="percent-encode") as refusal:
        delay(connection, app.signature("bill"))

    engine.dispose()
    assert not PASSWORD_PARTS.search(str(refusal.value))


def test_a_result_backends_class_is_not_taken_for_a_password(sqlite_url: str) -> None:
    def make_signature(password: str) -> Signature:
        backend = f"celery.backends.redis:RedisBackend+redis://:{password}@127.0.0.1:1/0"
        app = Celery("shop", broker="redis://127.0.0.1:1", backend=backend, set_as_current=False, fixups=[])
        return app.signature("bill")

    engine = create_engine(sqlite_url)
    install(engine)

    with engine.begin() as connection:
        assert delay(connection, make_signature("secret"))
        with pytest.raises(InvalidUrlError):
            delay(connection, make_signature("Zq9a/Zq9b"))

    engine.dispose()


def test_a_relay_stores_no_part_of_a_celery_password(sqlite_url: str) -> None:
    engine = create_engine(sqlite_url)
    install(engine)
    with engine.begin() as connection:
        delay(connection, Celery("shop", broker="redis://127.0.0.1:1", set_as_current=False).signature("bill"))

    app = Celery("shop", broker="redis://:Zq9a/Zq9b@127.0.0.1:1/0", set_as_current=False, fixups=[])
    with suppress(PillarboxError):
        relay_for(sqlite_url, tasks=app).run(until_empty=True)

    with closing(engine.raw_connection()) as connection:
        dump = "\n".join(connection.iterdump())
    engine.dispose()
    assert not PASSWORD_PARTS.search(re.sub(r"\b[0-9a-fA-F.-]{6,}\b", "", dump))  # IDs and times have random digits.
    assert "percent-encode" in dump


@pytest.mark.parametrize(
    ("module", "name", "template", "options", "other_passwords"),
    [
        ("redis", "RedisBroker", "redis://:{}@127.0.0.1:1/0", "", ["?Zq9b=Zq9c", "48151?Zq9b=Zq9c"]),
        (
            "rabbitmq",
            "RabbitmqBroker",
            "amqp://app:{}@127.0.0.1:1",
            ", confirm_delivery=True",
            ["48151/Zq9b", "?Zq9=b"],
        ),
    ],
)
def test_dramatiqs_errors_hide_the_password(
    module: str,
    name: str,
    template: str,
    options: str,
    other_passwords: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    source = DRAMATIQ_MODULE.format(module=module, name=name, options=options)
    (tmp_path / "mistyped_shop.py").write_text(source)

    def connect(url: str) -> str:
        monkeypatch.setenv("SHOP_BROKER", url)
        try:
            return connect_to_task_broker("mistyped_shop")
        finally:
            sys.modules.pop("mistyped_shop", None)

    assert not find_leaks(template, connect, [*SIMPLE_PASSWORDS, *other_passwords])
