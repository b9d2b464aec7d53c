"""`WebhookReceiver`, with requests that the reference library of Standard Webhooks has signed."""

import asyncio
import base64
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest
import standardwebhooks
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import WebhookReceiver, install, sqlite_engine
from pillarbox.errors import ConfigError, InvalidWebhookError
from tests.support.servers.webhook_server import SECRET

OTHER_SECRET = "whsec_" + base64.b64encode(b"o" * 32).decode()
BODY = '{"city": "Zürich"}'.encode()


def signed(webhook_id: str = "msg_1", secret: str = SECRET, age: float = 0, prefix: str = "Webhook") -> dict[str, str]:
    at = datetime.now(UTC) - timedelta(seconds=age)
    signature = standardwebhooks.Webhook(secret).sign(webhook_id, at, BODY.decode())
    return {
        f"{prefix}-Id": webhook_id,
        f"{prefix}-Timestamp": str(int(at.timestamp())),
        f"{prefix}-Signature": f"v1a,unsupported {signature}",
    }


@pytest.fixture
def database(sqlite_url: str) -> Iterator[Engine]:
    install(engine := sqlite_engine(sqlite_url), ["inbox"])
    yield engine
    engine.dispose()


def test_webhook_is_new_until_its_transaction_commits(database: Engine) -> None:
    receiver = WebhookReceiver("shop", SECRET)
    with database.connect() as connection:
        with connection.begin(), pytest.raises(InvalidWebhookError):
            receiver.receive(connection, signed(secret=OTHER_SECRET), BODY)
        for webhook_id in ("msg_1", "x" * 300 + "1", "x" * 300 + "2"):
            for end in (connection.rollback, connection.commit):
                connection.begin()
                assert receiver.receive(connection, signed(webhook_id), BODY).json() == {"city": "Zürich"}
                end()
            with connection.begin():
                assert receiver.receive(connection, signed(webhook_id), BODY) is None


def test_async_receiver_skips_a_duplicate(database: Engine) -> None:
    async def receive_twice() -> list[bool]:
        engine, receiver = (
            create_async_engine(database.url.set(drivername="sqlite+aiosqlite")),
            WebhookReceiver("shop", SECRET),
        )
        async with engine.begin() as connection:
            results = [bool(await receiver.receive_async(connection, signed(), BODY)) for _ in range(2)]
        await engine.dispose()
        return results

    assert asyncio.run(receive_twice()) == [True, False]


@pytest.mark.parametrize("options", [{}, {"secret": OTHER_SECRET}, {"prefix": "svix"}], ids=["old", "new", "svix"])
def test_both_secrets_and_the_header_names_of_svix_are_accepted(options: dict[str, str]) -> None:
    assert (
        WebhookReceiver("shop", f"{SECRET} v1,{OTHER_SECRET.rstrip('=')}").verify(signed(**options), BODY).id == "msg_1"
    )


@pytest.mark.parametrize(
    ("age", "changes", "body"),
    [
        (0, {}, BODY + b" "),
        (0, {"Webhook-Id": "msg_2"}, BODY),
        (0, {"Webhook-Timestamp": "1"}, BODY),
        (0, {"Webhook-Signature": ""}, BODY),
        (0, {"Webhook-Signature": "v1,é"}, BODY),
        (0, {"Webhook-Signature": "v1"}, b"\xff"),
        (400, {}, BODY),
        (-400, {}, BODY),
    ],
)
def test_changed_or_outdated_request_is_refused(age: float, changes: dict[str, str], body: bytes) -> None:
    with pytest.raises(InvalidWebhookError, match="PB-180"):
        WebhookReceiver("shop", SECRET).verify(signed(age=age) | changes, body)


def test_replay_that_moves_the_timestamp_into_the_id_is_refused() -> None:
    now, receiver = datetime.now(UTC), WebhookReceiver("shop", SECRET)
    timestamp = str(int(now.timestamp()))
    signature = standardwebhooks.Webhook(SECRET).sign("msg.1", now, f"{timestamp}.25,paid")
    headers = {"webhook-id": "msg.1", "webhook-timestamp": timestamp, "webhook-signature": signature}
    assert receiver.verify(headers, f"{timestamp}.25,paid".encode()).id == "msg.1"
    with pytest.raises(InvalidWebhookError, match="may be a replay"):
        receiver.verify(headers | {"webhook-id": f"msg.1.{timestamp}"}, b"25,paid")


@pytest.mark.parametrize("secret", ["", "whsec_", None])
def test_empty_secret_is_refused_because_anyone_could_sign_with_it(secret: str) -> None:
    with pytest.raises(ConfigError):
        WebhookReceiver("shop", secret)
