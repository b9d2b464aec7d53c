"""The Django admin, with dead letters produced by a real relay."""

import re
from functools import partial
from io import StringIO
from unittest.mock import patch
from urllib.parse import urljoin

from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.db import connection
from django.db.transaction import atomic
from django.test import Client, TransactionTestCase, override_settings
from django.urls import path

from pillarbox import Event, relay_for
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.publishing import Rejected, Withheld
from pillarbox.core.inbox import parking
from pillarbox.db.schema import outbox_metadata
from pillarbox.frameworks.django import clear_tables, conf, engines, outbox, register_admin
from pillarbox.frameworks.django.admin import get_site
from pillarbox.frameworks.django.checks import check_databases
from pillarbox.frameworks.django.models import DeadLetter, OutboxEvent
from pillarbox.support.config import Config
from pillarbox.wiring.databases import open_tables

from .case_adding import column


class OperationsSite(admin.AdminSite):
    def has_permission(self, request):
        return request.user.get_username() == "ada"


operations = OperationsSite(name="operations")
register_admin(operations)
urlpatterns = [path("operations/", operations.urls), path("", admin.site.urls)]


class RejectingPublisher(MemoryPublisher):
    def publish(self, messages, unordered=()):
        return [Rejected("far too large", scope="event", certain=True), *[Withheld("behind it")] * (len(messages) - 1)]


@override_settings(ROOT_URLCONF=__name__)
class Admin(TransactionTestCase):
    def test_a_custom_site_has_all_pages_behind_its_own_access_check(self):
        self.addCleanup(clear_tables)
        self.addCleanup(get_site.cache_clear)
        self.client.force_login(User.objects.create(username="bob", is_staff=True, is_superuser=True))
        assert self.client.get("/operations/pillarbox/overview/default/").url.startswith("/operations/login/")

        self.client.force_login(User.objects.create(username="ada", is_superuser=True))
        for page in ("outboxevent", "deadletter", "heldkey", "parkedevent", "overview"):
            self.assertContains(self.client.get("/operations/"), f"/operations/pillarbox/{page}/")
            assert self.client.get(f"/operations/pillarbox/{page}/", follow=True).status_code == 200

    def test_viewing_and_replaying_a_dead_letter_require_permissions(self):
        self.addCleanup(clear_tables)
        with atomic():
            first, _ = outbox.add_all([Event({"note": "<b>"}, type="order.placed", key="order-7")] * 2)
        relay_for(engines.standalone_engine("default"), RejectingPublisher()).run(until_empty=True)
        dead, user = DeadLetter.objects.get(), User.objects.create(username="ada", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__startswith="view_"))
        self.client.force_login(user)

        self.assertContains(self.client.get("/pillarbox/outboxevent/"), "HELD")
        self.assertNotContains(self.client.get(f"/pillarbox/outboxevent/?q={first.id}"), "HELD")
        self.assertNotContains(self.client.get("/pillarbox/outboxevent/?q=📮"), "HELD")
        self.assertContains(self.client.get(f"/pillarbox/outboxevent/{dead.pk}/change/"), "order-7")
        self.assertContains(self.client.get("/pillarbox/deadletter/"), "far too large")
        self.assertContains(self.client.get("/pillarbox/heldkey/"), "order-7")

        replay = {"action": "replay", "_selected_action": dead.pk}
        self.client.post("/pillarbox/deadletter/", replay)
        assert DeadLetter.objects.exists()
        user.user_permissions.add(Permission.objects.get(codename="replay_deadletter"))
        with patch("pillarbox.ops.sql.retention.OLD_EVENT_DAYS", 0):
            self.assertContains(self.client.post("/pillarbox/deadletter/", replay, follow=True), "Nothing was replayed")
        self.assertContains(self.client.post("/pillarbox/deadletter/", replay, follow=True), "1 of 1")
        relay_for(engines.standalone_engine("default"), "memory:").run(until_empty=True)
        assert column("SELECT COUNT(*) FROM pillarbox_receipt") == column("SELECT COUNT(*) FROM pillarbox_event") == [2]
        assert column("SELECT acted_by FROM pillarbox_repair") == ["ada"]

    @patch("pillarbox.ops.dashboard.cache.WAIT_SECONDS", 60)
    def test_a_consumers_dead_letter_is_listed_without_its_error_and_replayed(self):
        self.addCleanup(clear_tables)
        self.addCleanup(get_site(conf.current()).close)
        failure = parking.Failure("KeyError: 'teapot'", 1, None)
        event = parking.NewEvent(
            parking.hash_key("orders", "order-7"), "e-1", "orders", "0/1", "order-7", {}, b"{}", failure
        )
        with open_tables(Config(database=engines.standalone_engine("default")), "inbox") as transactions:
            for consumer in ("mailer", "ledger"):
                transactions.write(partial(parking.park, consumer=consumer, events=[event]))
        user = User.objects.create(username="ada", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__startswith="view_"))
        self.client.force_login(user)

        page = self.client.get("/pillarbox/parkedevent/")
        self.assertContains(page, "order-7", count=2)
        self.assertNotContains(page, "teapot")
        assert self.client.get("/pillarbox/parkedevent/?error__contains=tea").status_code == 400
        command = "python manage.py pillarbox failures list --consumer mailer"
        self.assertContains(self.client.get("/pillarbox/overview/default/"), command)
        output = StringIO()
        call_command("pillarbox", "failures", "list", stdout=output)
        assert output.getvalue().count("teapot") == 2
        call_command(*command.split()[2:], stdout=output)
        assert "teapot" in output.getvalue()

        url, replay = "/pillarbox/parkedevent/?consumer=mailer", {"action": "replay", "_selected_action": "e-1"}
        self.client.post(url, replay)
        assert column("SELECT acted_by FROM pillarbox_inbox_repair") == []
        user.user_permissions.add(Permission.objects.get(codename="replay_deadletter"))
        self.assertContains(self.client.post(url, replay, follow=True), "1 of 1")
        assert column("SELECT state FROM pillarbox_inbox_parked ORDER BY consumer") == ["DEAD", "RETRY"]
        assert column("SELECT acted_by FROM pillarbox_inbox_repair") == ["ada"]

    @patch("pillarbox.ops.dashboard.cache.WAIT_SECONDS", 60)
    def test_every_page_works_with_only_an_inbox(self):
        def rename_table(old, new):
            with connection.cursor() as cursor:
                cursor.execute(f"ALTER TABLE {old} RENAME TO {new}")

        for name in outbox_metadata.tables:
            rename_table(name, f"{name}_away")
            self.addCleanup(rename_table, f"{name}_away", name)
        self.addCleanup(get_site(conf.current()).close)
        self.client.force_login(User.objects.create(username="ada", is_staff=True, is_superuser=True))
        for page in ("outboxevent", "deadletter", "heldkey", "parkedevent"):
            assert self.client.get(f"/pillarbox/{page}/").status_code == 200
        self.assertContains(self.client.get("/pillarbox/overview/default/"), "this database has no outbox")
        assert check_databases(["default"]) == []

    @patch("pillarbox.ops.dashboard.cache.WAIT_SECONDS", 60)
    def test_payloads_and_headers_are_shown_only_through_the_dashboard(self):
        self.addCleanup(clear_tables)
        self.addCleanup(get_site(conf.current()).close)
        with atomic():
            outbox.add(Event({"item": "teapot", "password": "hush"}, type="order.placed", headers={"shop": "north"}))
        user = User.objects.create(username="ada", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__startswith="view_"))
        self.client.force_login(user)

        def visible(url):
            response = self.client.get(url)
            assert response.status_code == 200
            return re.findall("teapot|hush|north", response.content.decode())

        detail = f"/pillarbox/outboxevent/{OutboxEvent.objects.get().pk}/change/"
        assert visible(detail) == []
        # A filter would reveal the contents one character at a time.
        for lookup in ("headers__contains=nor", "payload__isnull=0"):
            assert self.client.get(f"/pillarbox/outboxevent/?{lookup}").status_code == 400
        link = urljoin(
            detail, re.search(r'href="([^"]*/event\?id=[^"]*)"', self.client.get(detail).content.decode())[1]
        )
        assert visible(link) == []
        user.user_permissions.add(Permission.objects.get(codename="operate_outbox"))
        assert visible(link) == ["teapot", "north"]

    @patch("pillarbox.ops.dashboard.cache.WAIT_SECONDS", 60)
    def test_the_dashboard_lists_several_databases(self):
        self.client.force_login(User.objects.create(username="ada", is_staff=True, is_superuser=True))
        with override_settings(PILLARBOX={"BROKER": "database", "DATABASES": ["default", "other"]}):
            self.addCleanup(get_site(conf.current()).close)
            page = self.client.get("/pillarbox/overview/").content.decode()
            assert re.findall(r'id="outbox-(\w+)"', page) == ["other", "default"]  # "other" is in memory.
            self.assertContains(self.client.get("/pillarbox/overview/default", follow=True), "All outboxes")
            assert self.client.get("/pillarbox/overview/page.css").status_code == 200

    @patch("pillarbox.ops.dashboard.cache.WAIT_SECONDS", 60)
    def test_the_dashboard_requires_the_admin_login_and_permissions(self):
        self.addCleanup(clear_tables)
        self.addCleanup(get_site(conf.current()).close)
        with atomic():
            queued = outbox.add(Event({}, type="order.placed"))
        relay_for(engines.standalone_engine("default"), RejectingPublisher()).run(until_empty=True)
        client, user = Client(enforce_csrf_checks=True), User.objects.create(username="ada", is_staff=True)
        dead, discard = (
            "/pillarbox/overview/default/failures",
            f"/pillarbox/overview/default/discard?id={queued.id}&to=orders",
        )

        assert client.get(dead).url.startswith("/login/")
        client.force_login(user)
        assert client.get(dead).status_code == 403
        user.user_permissions.add(Permission.objects.get(codename="view_overview"))
        self.assertContains(client.get("/"), "/pillarbox/overview/")
        self.assertContains(client.get("/pillarbox/overview/", follow=True), "far too large")
        assert client.get(discard).status_code == 403
        assert client.get(dead, HTTP_HOST="evil.example").status_code == 400

        user.user_permissions.add(Permission.objects.get(codename="operate_outbox"))
        ticket = re.search(r'name="ticket" value="(.*?)"', client.get(discard).content.decode())[1]
        form = "application/x-www-form-urlencoded"
        assert client.post(discard, "reason=test&number=1", form).status_code == 403
        assert client.post(discard, f"reason=test&number=1&ticket={ticket}", form).status_code == 303
        assert column("SELECT acted_by FROM pillarbox_repair") == ["ada"]
