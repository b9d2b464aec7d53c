"""The dashboard in Django's admin, with a dead letter produced by a real relay."""

import re
import sys
from contextlib import suppress
from unittest.mock import patch
from urllib.parse import urlencode, urljoin

from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.db import connection
from django.db.transaction import atomic
from django.test import Client, TransactionTestCase, modify_settings, override_settings
from django.urls import path, set_script_prefix

from pillarbox import Event, relay_for
from pillarbox.brokers.publishing import Rejected
from pillarbox.db.schema import outbox_metadata
from pillarbox.effects import Effects
from pillarbox.frameworks.django import clear_tables, conf, engines, outbox, register_admin
from pillarbox.frameworks.django.admin import get_site
from pillarbox.frameworks.django.checks import check_databases
from pillarbox.frameworks.django.private_django import use_begin_mode
from tests.support.brokers.memory_publisher import MemoryPublisher

from .case_adding import column

DASHBOARD = "/admin/pillarbox/dashboard/"


class OperationsSite(admin.AdminSite):
    def has_permission(self, request):
        return request.user.get_username() == "ada"


operations = OperationsSite(name="operations")
register_admin(operations)
urlpatterns = [path("internal/operations/", operations.urls), path("admin/", admin.site.urls)]


class RejectingPublisher(MemoryPublisher):
    def publish(self, messages, unordered=()):
        return [Rejected("far too large", scope="event", certain=True)]


def add_dead_letter():
    with atomic():
        queued = outbox.add(Event({"item": "teapot", "password": "hush"}, type="order.placed"))
    relay_for(engines.standalone_engine("default"), RejectingPublisher()).run(until_empty=True)
    return queued.id


def log_in(*permissions, username="ada", is_staff=True, **fields):
    user = User.objects.create(username=username, is_staff=is_staff, **fields)
    user.user_permissions.set(Permission.objects.get(codename=name) for name in permissions)
    client = Client(enforce_csrf_checks=True)
    client.force_login(user)
    return client


def read_ticket(client, url):
    return re.search(r'name="ticket" value="(.*?)"', client.get(url).content.decode())[1]


def submit(client, url, ticket, **headers):
    form = f"reason=test&number=1&ticket={ticket}"
    return client.post(url, form, "application/x-www-form-urlencoded", headers=headers).status_code


def find_entries(client, index="/admin/", **request):
    return set(re.findall(r'href="([^"]*/pillarbox/[^"]+)"', client.get(index, **request).content.decode()))


@override_settings(
    ROOT_URLCONF=__name__,
    AUTHENTICATION_BACKENDS=["django.contrib.auth.backends.AllowAllUsersModelBackend"],  # keeps inactive users' logins
)
@modify_settings(MIDDLEWARE={"append": "django.middleware.csrf.CsrfViewMiddleware"})
@patch("pillarbox.ops.dashboard.cache.WAIT_SECONDS", 60)
class Admin(TransactionTestCase):
    def setUp(self):
        self.addCleanup(clear_tables)
        self.addCleanup(get_site(conf.current()).close)

    def test_staff_status_alone_grants_nothing(self):
        discard = f"{DASHBOARD}discard?id={add_dead_letter()}&to=orders"
        staff = log_in("view_user")
        inactive = log_in("operate_dashboard", username="bob", is_active=False)
        not_staff = log_in("operate_dashboard", username="eve", is_staff=False)

        assert find_entries(staff) == set()
        for url in (DASHBOARD, f"{DASHBOARD}failures", discard):
            assert (staff.get(url).status_code, staff.post(url).status_code) == (403, 403)
            for client in (self.client, inactive, not_staff):
                assert client.get(url).url.startswith("/admin/login/")
                assert client.post(url).url.startswith("/admin/login/")

    def test_a_viewer_sees_no_payload_and_cannot_act(self):
        event_id, viewer = add_dead_letter(), log_in("view_dashboard")
        discard = f"{DASHBOARD}discard?id={event_id}&to=orders"

        assert find_entries(viewer) == {DASHBOARD}
        self.assertContains(viewer.get(DASHBOARD), "python manage.py pillarbox ")
        failures = viewer.get(f"{DASHBOARD}failures")
        self.assertContains(failures, "(message hidden)")
        self.assertNotContains(failures, "far too large")
        self.assertNotContains(viewer.get(f"{DASHBOARD}event?id={event_id}"), "teapot")
        assert viewer.get(DASHBOARD, HTTP_HOST="evil.example").status_code == 400
        assert viewer.get(discard).status_code == 403

        permissions, operate = User.objects.get().user_permissions, Permission.objects.get(codename="operate_dashboard")
        permissions.add(operate)
        ticket = read_ticket(viewer, discard)
        permissions.remove(operate)
        assert submit(viewer, discard, ticket) == 403
        assert column("SELECT state FROM pillarbox_parked") == ["DEAD"]

    def test_an_operator_acts_only_with_their_own_form_from_the_same_site(self):
        event_id, operator = add_dead_letter(), log_in("operate_dashboard")
        discard = f"{DASHBOARD}discard?id={event_id}&to=orders"
        ticket = read_ticket(operator, discard)

        assert find_entries(operator) == {DASHBOARD}
        assert re.findall(b"teapot|hush", operator.get(f"{DASHBOARD}event?id={event_id}").content) == [b"teapot"]
        assert submit(operator, discard, "") == 403
        assert submit(operator, discard, ticket, origin="https://evil.example") == 403
        assert submit(log_in("operate_dashboard", username="eve"), discard, ticket) == 403
        assert column("SELECT acted_by FROM pillarbox_repair") == []
        assert submit(operator, discard, ticket) == 303
        assert column("SELECT acted_by FROM pillarbox_repair") == ["ada"]

    def test_an_operator_replays_discards_and_resolves(self):
        def charge(key):
            raise TimeoutError

        def act(url, **fields):
            form = urlencode({"ticket": read_ticket(operator, DASHBOARD + url), "reason": "test", **fields})
            response = operator.post(DASHBOARD + url, form, "application/x-www-form-urlencoded")
            return operator.get(urljoin(DASHBOARD, response["Location"])) if response.status_code == 303 else response

        operator, engine = log_in("operate_dashboard"), engines.standalone_engine("default")
        replayed, discarded = add_dead_letter(), add_dead_letter()
        with patch("pillarbox.ops.dashboard.actions.CANARY_TIMEOUT", 0):
            self.assertContains(act(f"replay?id={replayed}&to=orders"), "Replayed one")
        self.assertContains(act(f"discard?id={discarded}&to=orders", number=1), "Discarded 1 event")
        assert column("SELECT state FROM pillarbox_parked ORDER BY id") == ["RETRY", "DISCARDED"]

        with suppress(TimeoutError):
            Effects("billing", engine).call(str(replayed), "charge", charge)
        (effect_id,) = column("SELECT effect_id FROM pillarbox_inbox_effect")
        self.assertContains(act(f"resolve?effect={effect_id}", verdict="done"), "The handler needs the call")
        self.assertContains(act(f"resolve?effect={effect_id}", verdict="done", answer="null"), "Resolved an effect")
        self.assertContains(act(f"resolve?effect={effect_id}", verdict="done", answer="7"), "Corrected the result")
        assert column("SELECT answer FROM pillarbox_inbox_effect") == ["7"]

    def test_atomic_requests_do_not_lock_the_dashboard_out_of_sqlite(self):
        discard, operator = f"{DASHBOARD}discard?id={add_dead_letter()}&to=orders", log_in("operate_dashboard")
        ticket = read_ticket(operator, discard)
        mode = "IMMEDIATE" if connection.vendor == "sqlite" else None  # The system checks recommend this mode.
        with patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True), use_begin_mode(connection, mode):
            assert submit(operator, discard, ticket) == 303
        assert column("SELECT acted_by FROM pillarbox_repair") == ["ada"]

    def test_a_custom_site_requires_both_its_own_check_and_the_permission(self):
        url = "/internal/operations/pillarbox/dashboard/"
        assert log_in(username="bob", is_superuser=True).get(url).url.startswith("/internal/operations/login/")

        ada = log_in(is_staff=False)
        assert ada.get(url).status_code == 403
        User.objects.filter(username="ada").update(is_superuser=True)
        assert find_entries(ada, "/internal/operations/") == {url}
        assert ada.get(url).status_code == 200
        User.objects.filter(username="ada").update(is_active=False)
        assert ada.get(url).status_code == 403

    def test_links_stay_below_the_script_name(self):
        client = log_in(is_superuser=True)
        set_script_prefix("/shop/")  # as the WSGI handler does
        self.addCleanup(set_script_prefix, "/")

        (entry,) = find_entries(client, SCRIPT_NAME="/shop")
        assert entry == f"/shop{DASHBOARD}"
        page = client.get(DASHBOARD, SCRIPT_NAME="/shop").content.decode()
        links = {urljoin(entry, link) for link in re.findall(r'(?:href|src|action|hx-get)="([^"]*)"', page)}
        assert f"{entry}failures" in links
        assert [link for link in links if not link.startswith(entry)] == []

    def test_the_dashboard_lists_several_databases(self):
        client = log_in("view_dashboard")
        with override_settings(PILLARBOX={"BROKER": "database", "DATABASES": ["default", "other"]}):
            self.addCleanup(get_site(conf.current()).close)
            page = client.get(DASHBOARD).content.decode()
            assert re.findall(r'id="outbox-(\w+)"', page) == ["other", "default"]  # "other" is in memory.
            self.assertRedirects(client.get(f"{DASHBOARD}default"), f"{DASHBOARD}default/")
            assert client.get(f"{DASHBOARD}page.css").status_code == 200

    def test_the_dashboard_works_with_only_an_inbox(self):
        def rename_table(old, new):
            with connection.cursor() as cursor:
                cursor.execute(f"ALTER TABLE {old} RENAME TO {new}")

        for name in outbox_metadata.tables:
            rename_table(name, f"{name}_away")
            self.addCleanup(rename_table, f"{name}_away", name)
        self.assertContains(log_in("view_dashboard").get(DASHBOARD), "this database has no outbox")
        assert check_databases(["default"]) == []

    def test_the_admin_says_what_to_install_or_which_option_is_wrong(self):
        client = log_in("view_dashboard")
        with override_settings(PILLARBOX={"BROKER": "database", "DASHBOARD": {"nmae": "shop"}}):
            self.assertContains(client.get(DASHBOARD, follow=True), "nmae")
            with patch.dict(sys.modules, starlette=None):
                del sys.modules["pillarbox.ops.dashboard"]
                self.assertContains(client.get(DASHBOARD, follow=True), "pip install &#x27;pillarbox[dashboard]")
