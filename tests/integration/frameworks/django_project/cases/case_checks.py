"""The system checks (``manage.py check``) for settings and consumers."""

import sys
from io import StringIO
from types import SimpleNamespace
from unittest import mock

from celery import Celery, Task
from django.core.checks import run_checks
from django.core.management import call_command
from django.core.management.base import SystemCheckError
from django.test import TestCase, override_settings
from shop import consumers

import pillarbox
from pillarbox.errors import ConfigError
from pillarbox.frameworks.django import Consumer
from pillarbox.frameworks.django.celery import OutboxTask


def check_output():
    messages = run_checks(tags=["pillarbox"], databases=["default"])
    # PB-031 recommends an SQLite option that Django 4.2 does not have.
    return "\n".join(str(message) for message in messages if message.id != "pillarbox.PB-031")


class Checks(TestCase):
    def test_missing_or_misspelled_settings_are_reported_with_a_fix(self):
        assert check_output() == ""
        for settings, expected in [
            ({}, 'No Celery application was found, and PILLARBOX["BROKER"] is not set'),
            ({}, 'set PILLARBOX["TASKS"]'),
            ({"BROKER": "", "TASKS": ["shop"]}, 'PILLARBOX["BROKER"] is empty'),
            ({"BROKER": None, "TASKS": ["shop"]}, 'PILLARBOX["BROKER"] is empty'),
            ("amqp://", "not a dict"),
            ({"broker": "kafka://kafka"}, "Did you mean BROKER?"),
            ({"BROKER": "kafak://host"}, "pillarbox.PB-002"),
            ({"BROKER": "kafka://kafka", "ROUTES": {"a": ""}}, "pillarbox.PB-014"),
            ({"BROKER": "kafka://kafka", "DATABASES": "default"}, "Use a value of type list"),
            ({"BROKER": "kafka://kafka", "DATABASES": ["main"]}, "no database 'main'"),
            ({"BROKER": "kafka://kafka", "RELAY": {"leese": 5}}, "Did you mean `relay.lease`?"),
        ]:
            with override_settings(PILLARBOX=settings):
                assert expected in check_output(), check_output()

    def test_only_a_project_without_the_setting_sends_only_tasks(self):
        with override_settings(PILLARBOX={"TASKS": ["shop"]}):
            assert check_output() == ""
            with mock.patch.dict("os.environ", PILLARBOX_BROKER=""):
                assert "PILLARBOX_BROKER is empty" in check_output()

        with (
            override_settings(PILLARBOX={"BROKER": " ", "TASKS": ["shop"]}),
            self.assertRaisesMessage(ConfigError, 'PILLARBOX["BROKER"] is empty'),
        ):
            call_command("pillarbox", "relay", "--until-empty")

    def test_outbox_task_must_not_replace_the_task_class_of_the_applications_type(self):
        class TenantTask(Task): ...

        class TenantApp(Celery):
            task_cls = TenantTask

        class CombinedTask(OutboxTask, TenantTask): ...

        def check(app_type, task_cls):
            module = SimpleNamespace(app=app_type("shop", task_cls=task_cls, set_as_current=False, fixups=[]))
            with mock.patch.dict(sys.modules, worker=module), override_settings(PILLARBOX={"TASKS": ["worker:app"]}):
                call_command("check", tags=["pillarbox"], stdout=StringIO(), stderr=StringIO())

        outbox_task = "pillarbox.frameworks.django.celery:OutboxTask"
        with self.assertRaisesMessage(SystemCheckError, "class CombinedTask(OutboxTask, TenantTask): pass"):
            check(TenantApp, outbox_task)

        check(Celery, outbox_task)
        for task_cls in (CombinedTask, None, Task):
            check(TenantApp, task_cls)

    def test_two_apps_may_share_a_consumer_but_not_its_name(self):
        second = SimpleNamespace(__spec__=consumers.__spec__, stock=consumers.stock)
        with mock.patch.dict(sys.modules, {"django.contrib.auth.consumers": second}):
            assert check_output() == ""
            second.stock = Consumer("stock", sources=["returns"])
            assert "shop and django.contrib.auth each have a consumer 'stock'" in check_output()

    def test_two_consumers_may_not_read_one_rabbitmq_queue(self):
        sharing = {name: Consumer(name, sources=["queue:orders"], broker="amqp://rabbit") for name in ("mail", "audit")}
        with mock.patch.multiple(consumers, create=True, **sharing):
            assert "'mail' and 'audit' both read the queue 'orders'" in check_output()

    def test_a_consumer_that_would_commit_separately_from_the_orm_causes_a_warning(self):
        plain = pillarbox.Consumer("mail", database="sqlite://", broker="database", sources=["orders"])
        with mock.patch.object(consumers, "mail", plain, create=True):
            assert "Import Consumer from pillarbox.frameworks.django" in check_output()
