"""A database for each tenant, and a router. An event is stored only in a database that a relay reads."""

from contextlib import nullcontext
from unittest.mock import patch

import pytest
from django.conf import settings
from django.core.checks import ERROR, WARNING, run_checks
from django.db import connections
from django.db.transaction import atomic
from django.test import TestCase, override_settings
from shop import consumers
from shop.models import Order

from cases.case_outbox_task import bill
from cases.case_task_backend import reserve
from pillarbox import Event, PillarboxError
from pillarbox.frameworks.django import engines, outbox
from pillarbox.frameworks.django.celery import delay

NAMES_THE_SETTING = r'PILLARBOX\["DATABASES"\]'


class NoTenantError(Exception):
    pass


class TenantRouter:
    def __init__(self, tenant):
        self.tenant = tenant

    def db_for_write(self, model, **hints):
        if self.tenant is None:
            raise NoTenantError("no tenant is active")
        return self.tenant


def as_tenant(alias):
    return override_settings(DATABASE_ROUTERS=[TenantRouter(alias)])


def with_outboxes(*aliases):
    return override_settings(PILLARBOX=settings.PILLARBOX | {"DATABASES": aliases})


def add(**options):
    outbox.add(Event({}, type="order.placed"), **options)


CALLS = {
    "add": add,
    "add with an alias": lambda: add(using="other"),
    "add with a model": lambda: add(using=Order),
    "OutboxTask": lambda: bill.delay(1),
    "delay": lambda: delay(bill, 1),
    "django.tasks": lambda: reserve.enqueue(1),
}


def count_events():
    counts = {}
    for alias in connections:
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT count(*) FROM pillarbox_event")
            (counts[alias],) = cursor.fetchone()
    return counts


def check():
    # PB-031 recommends an SQLite option that Django 4.2 does not have.
    return [message for message in run_checks(tags=["pillarbox"], databases=[]) if message.id != "pillarbox.PB-031"]


class Calls(TestCase):
    databases = "__all__"

    def test_a_call_in_the_transaction_of_an_unlisted_tenant_is_refused(self):
        for name, call in CALLS.items():
            refused = pytest.raises(PillarboxError, match=NAMES_THE_SETTING)
            with self.subTest(name), as_tenant("other"), atomic("other"), refused:
                call()
        assert count_events() == {"default": 0, "other": 0}

    def test_a_call_in_the_transaction_of_a_listed_tenant_is_stored_there(self):
        with with_outboxes("default", "other"), as_tenant("other"), atomic("other"):
            for call in CALLS.values():
                call()
        assert count_events() == {"default": 0, "other": len(CALLS)}

    def test_outside_a_transaction_no_task_is_stored_for_an_unlisted_tenant(self):
        with as_tenant("other"):
            bill.delay(1)
            with pytest.raises(PillarboxError, match=NAMES_THE_SETTING):
                reserve.enqueue(1)
            with patch.object(bill, "pillarbox_database", "other"), pytest.raises(PillarboxError, match="No relay"):
                bill.delay(1)
        assert count_events() == {"default": 1, "other": 0}

    def test_without_a_tenant_only_the_calls_that_need_the_router_fail(self):
        with as_tenant(None):
            bill.delay(1)
            reserve.using(backend="explicit").enqueue(1)
            with atomic():
                add(using="default")
                with pytest.raises(NoTenantError):
                    add()
        assert count_events() == {"default": 3, "other": 0}

    def test_the_relays_and_the_dashboard_read_the_same_databases_for_each_tenant(self):
        for tenant in ("default", "other", None):
            with self.subTest(tenant), as_tenant(tenant):
                assert list(engines.load_config_by_alias()) == ["default"]


class Checks(TestCase):
    def test_a_router_that_always_moves_pillarbox_needs_the_setting(self):
        with as_tenant("other"):
            (message,) = check()
            assert message.level == ERROR
            assert """PILLARBOX["DATABASES"] = ['other']""" in message.hint

            with with_outboxes("other"):
                assert check() == []

    def test_a_router_that_needs_a_tenant_stops_no_command(self):
        for outboxes in (nullcontext(), with_outboxes("default", "other")):
            with outboxes, as_tenant(None):
                (message,) = check()
                assert message.level == WARNING
                assert "consumer 'stock': NoTenantError: no tenant is active" in message.msg

                with patch.object(consumers.stock, "using", "default"):
                    assert check() == []

    def test_a_model_in_the_setting_is_refused_because_its_database_could_change(self):
        with with_outboxes(Order):
            (message,) = check()
        assert "List only aliases" in message.hint
