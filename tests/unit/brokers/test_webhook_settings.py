"""The settings of webhook endpoints, and the parsing of ``Retry-After``."""

from pathlib import Path

import pytest

from pillarbox import Pillarbox, relay_for
from pillarbox.brokers.webhooks.health import MAX_RETRY_AFTER, parse_retry_after
from pillarbox.config import load
from pillarbox.errors import ConfigError
from pillarbox.text.logs import safe_traceback
from tests.webhook_server import SECRET, TOKEN

URL = f"https://user:{TOKEN}@example.com/{TOKEN}?key={TOKEN}"


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        *((value, 0) for value in ("", "soon", "-5", "nan", "²", "Thu, 01 Jan 1970 00:00:00 GMT")),
        ("Thursday, 01-Jan-70 00:02:00 GMT", 20),
        ("Thu Jan  1 00:02:00 1970", 20),
        pytest.param("9" * 5_000, MAX_RETRY_AFTER, id="huge"),
        ("Fri, 31 Dec 9999 23:59:59 GMT", MAX_RETRY_AFTER),
    ],
)
def test_retry_after_is_parsed_and_bounded(value: str, seconds: float) -> None:
    assert parse_retry_after(value, now=100) == seconds


@pytest.mark.parametrize(
    ("endpoint", "error"),
    [
        ({"url": f"ftp://example.com/{TOKEN}", "secret": SECRET}, "URL of the webhook endpoint 'shop' is invalid"),
        ({"url": f"https://user:{TOKEN}/x@example.com", "secret": SECRET}, "is invalid"),
        ({"url": URL, "secret": f"{SECRET} {TOKEN}"}, "is not whsec_ followed by Base64"),
        ({"url": URL, "secret": "whsec_c2hvcnQ="}, "fewer than 24 bytes"),
        ({"url": URL, "secret": [TOKEN]}, "webhooks.shop.secret"),
        ({"url": URL}, "webhooks.shop.secret"),
        ({"url": URL, "secrets": TOKEN}, "Did you mean `webhooks.shop.secret`"),
        ({"url": URL, "secret": SECRET, "authorization": TOKEN}, "its URL has credentials too"),
        ({"url": "https://example.com", "secret": SECRET, "authorization": f"{TOKEN}\r\na: b"}, "is invalid"),
        ({"url": URL, "secret": SECRET, "authorization": [TOKEN]}, "webhooks.shop.authorization"),
        (URL, "must be a table"),
    ],
)
def test_invalid_endpoint_is_reported_without_its_secrets(endpoint: dict[str, object], error: str) -> None:
    with pytest.raises(ConfigError, match=error) as raised:
        relay_for("sqlite:///unused.db", "memory:", webhooks={"shop": endpoint})
    assert TOKEN not in safe_traceback(raised.value)


def test_secret_can_come_from_the_environment_and_is_masked(tmp_path: Path) -> None:
    (file := tmp_path / "settings.toml").write_text(
        f'[webhooks.shop]\nurl = "{URL}"\nauthorization = "Custom {TOKEN}"\n'
    )
    loaded = load({}, {"PILLARBOX_WEBHOOKS__SHOP__SECRET": SECRET}, file=file)
    assert (loaded.config.webhooks["shop"].secret, loaded.warnings) == (SECRET, ())
    assert all(secret not in f"{loaded.settings()} {loaded}" for secret in (SECRET, TOKEN))


def test_application_passes_its_endpoints_to_the_commands(tmp_path: Path) -> None:
    application = Pillarbox("sqlite://", broker="memory:", webhooks={"shop": {"url": URL, "secret": SECRET}})
    config = load({}, {}, folder=tmp_path, application=application._settings()).config
    assert config.webhooks["shop"].url == URL
