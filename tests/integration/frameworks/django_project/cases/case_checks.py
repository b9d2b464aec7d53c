"""What ``manage.py check`` says of settings and consumers."""

import sys
from types import SimpleNamespace
from unittest import mock

from django.core.checks import run_checks
from django.test import TestCase, override_settings
from shop import consumers

import pillarbox
from pillarbox.django import Consumer


def said():
    found = run_checks(tags=["pillarbox"], databases=["default"])
    return "\n".join(
        str(one) for one in found if one.id != "pillarbox.PB-031"
    )  # SQLite has no such option in Django 4.2


class Checks(TestCase):
    def test_settings_that_are_missing_or_misspelt_are_named_with_their_fix(self):
        assert said() == ""
        for given, words in [
            ({}, 'PILLARBOX["BROKER"] is not set'),
            ("amqp://", "not a dict"),
            ({"broker": "memory:"}, "Did you mean BROKER?"),
            ({"BROKER": "kafak://host"}, "pillarbox.PB-002"),
            ({"BROKER": "memory:", "ROUTES": {"a": ""}}, "pillarbox.PB-014"),
            ({"BROKER": "memory:", "DATABASES": "default"}, "Use a value of type list"),
            ({"BROKER": "memory:", "DATABASES": ["main"]}, "no database 'main'"),
            ({"BROKER": "memory:", "RELAY": {"leese": 5}}, "Did you mean `relay.lease`?"),
        ]:
            with override_settings(PILLARBOX=given):
                assert words in said(), said()

    def test_two_apps_may_share_a_consumer_but_not_its_name(self):
        second = SimpleNamespace(__spec__=consumers.__spec__, stock=consumers.stock)
        with mock.patch.dict(sys.modules, {"django.contrib.auth.consumers": second}):
            assert said() == ""
            second.stock = Consumer("stock", sources=["returns"])
            assert "shop and django.contrib.auth each have a consumer 'stock'" in said()

    def test_a_consumer_that_would_commit_apart_from_the_orm_is_warned_of(self):
        plain = pillarbox.Consumer("mail", database="sqlite://", broker="embedded:log.db", sources=["orders"])
        with mock.patch.object(consumers, "mail", plain, create=True):
            assert "Import Consumer from pillarbox.django" in said()
