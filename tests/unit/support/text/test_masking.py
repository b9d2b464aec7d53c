"""Passwords are masked in any text that can reach the terminal, a log or an error message."""

import pytest

from pillarbox.support.text.masking import mask_text, mask_whole_url


@pytest.mark.parametrize(
    ("url", "masked"),
    [
        ("mysql+pymysql://app:s3cret@db/shop", "mysql+pymysql://app:***@db/shop"),
        ("amqp://guest:guest@127.0.0.1:5672/%2F", "amqp://guest:***@127.0.0.1:5672/%2F"),
        ("kafka://u:p@h1:9092,h2:9092", "kafka://u:***@h1:9092,h2:9092"),
        ("postgresql://u:p@ss/w?rd@h/db", "postgresql://u:***@h/db"),
        (
            "postgresql://h/db?user=u&password=p4&sslmode=require",
            "postgresql://h/db?user=u&password=***&sslmode=require",
        ),
        ("kafka://h:1?sasl.password=x&ssl.key.password=y", "kafka://h:1?sasl.password=***&***"),
        ("nats://token@h:4222?stream=orders", "nats://***@h:4222?stream=orders"),
        ("postgresql://app@[::1]:5432/shop", "postgresql://app@[::1]:5432/shop"),
        ("amqp://h/?management=http://h:15672", "amqp://h/?management=http://h:15672"),
        ("404 for 'https://hooks.example/T1/abc'.", "404 for 'https://hooks.example/***'."),
        ("amqp://:p@h", "amqp://:***@h"),
        ("mysql://user@server:p@h/db", "mysql://user@server:***@h/db"),
        ("cannot reach mysql://a:b@c now", "cannot reach mysql://a:***@c now"),
    ],
)
def test_passwords_in_urls_are_masked(url: str, masked: str) -> None:
    assert mask_text(url) == masked


@pytest.mark.parametrize(
    ("url", "masked"),
    [
        ("postgresql://u:s cret@h/db", "postgresql://u:***@h/db"),
        ("u:s3cret@h/db", "***"),
        ("localhost:9092", "localhost:9092"),
        ("shop.db:engine", "shop.db:engine"),
        ("mysql://user@server:p@:/ ?@h/db", "mysql://user@server:***@h/db"),
        ("mysql://u://p@h/db", "mysql://u:***@h/db"),
        ("sqlite:////tmp/a@b.db", "sqlite:////tmp/a@b.db"),
        ("database+sqlite:////tmp/a@b.db", "database+sqlite:////tmp/a@b.db"),
        ("kafka://h1:9092,h2:9092", "kafka://h1:9092,h2:9092"),
    ],
)
def test_a_whole_url_is_masked_whatever_characters_its_password_contains(url: str, masked: str) -> None:
    assert mask_whole_url(url) == masked


@pytest.mark.parametrize(
    "text", ["sqlite:////tmp/a.db", "database+sqlite:///log.db", "kafka://h1:9092,h2:9092", "no url: a@b"]
)
def test_text_without_a_secret_is_unchanged(text: str) -> None:
    assert mask_text(text) == text
