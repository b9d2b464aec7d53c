"""The admin: events, dead letters with replay, held keys, and the page."""

from __future__ import annotations

from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Final

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.core.paginator import Paginator
from django.db import transaction
from django.db.models import OuterRef, Subquery
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.urls import URLPattern, path
from django.utils.crypto import salted_hmac
from django.utils.html import format_html
from django.views.decorators.csrf import csrf_exempt

from pillarbox.django import conf, engines
from pillarbox.django.models import DeadLetter, HeldKey, OutboxEvent, Overview
from pillarbox.django.transactions import joined
from pillarbox.errors import ConfigError, MissingDependencyError
from pillarbox.ops.sql.replay import replay
from pillarbox.ops.sql.states import states_of
from pillarbox.relay.store import EVERY_KEY
from pillarbox.relay_factory import config_for

NEWEST: Final = 10_000


class _Newest(Paginator):
    @cached_property
    def count(self) -> int:
        """To count millions of rows would take seconds."""
        return self.object_list.values("pk")[:NEWEST].count()


class _Database(admin.SimpleListFilter):
    title = parameter_name = "database"

    def lookups(self, *_: Any) -> list[tuple[str, str]]:
        aliases = conf.current().databases
        return [(alias, alias) for alias in aliases if len(aliases) > 1]

    def value(self) -> str:
        return super().value() or conf.current().databases[0]

    def choices(self, changelist: Any) -> Any:
        return list(super().choices(changelist))[1:]  # without "All"

    def queryset(self, request: HttpRequest, queryset: Any) -> Any:
        return queryset  # get_queryset has chosen, for the page of one event as well


class _ReadOnlyAdmin(admin.ModelAdmin):
    list_filter = (_Database,)
    ordering = ("-id",)
    sortable_by = ()
    paginator = _Newest
    show_full_result_count = False

    def get_queryset(self, request: HttpRequest) -> Any:
        aliases = conf.current().databases
        asked = (QueryDict(request.GET.get("_changelist_filters")) or request.GET).get("database")
        return self.model.objects.using(asked if asked in aliases else aliases[0])

    def _never(self, request: HttpRequest, obj: object = None) -> bool:
        return False

    has_add_permission = has_change_permission = has_delete_permission = _never


@admin.register(OutboxEvent)
class EventAdmin(_ReadOnlyAdmin):
    list_display = ("event_id", "event_type", "event_key", "destination", "status", "occurred_at")
    fields = (*list_display, "aggregate_type", "aggregate_id", "routing_key", "more_destinations", "contents")
    search_fields = ("event_id__exact",)
    search_help_text = f"The newest {NEWEST:,} are listed; any event is found by its id."

    def get_queryset(self, request: HttpRequest) -> Any:
        return super().get_queryset(request).defer("payload", "headers")

    def lookup_allowed(self, lookup: str, *args: Any, **kwargs: Any) -> bool:
        """Django accepts a filter on any column; ``?headers__contains=`` would reveal the headers."""
        return lookup.partition("__")[0] not in ("payload", "headers") and super().lookup_allowed(
            lookup, *args, **kwargs
        )

    def get_search_results(self, request: HttpRequest, queryset: Any, search_term: str) -> Any:
        # MySQL refuses to compare ids, which are ASCII, with other text.
        return super().get_search_results(request, queryset, search_term if search_term.isascii() else "?")

    def get_changelist_instance(self, request: HttpRequest) -> Any:
        listed = super().get_changelist_instance(request)
        _add_states(listed.result_list, listed.queryset.db)
        return listed

    def status(self, event: Any) -> str:
        if not hasattr(event, "states"):
            _add_states([event], event._state.db)
        return ", ".join(event.states)

    def contents(self, event: OutboxEvent) -> str:
        """Only the dashboard shows payloads and headers, because it enforces the ``payloads`` and ``mask`` options."""
        link = '<a href="../../../overview/{}/event?id={}">Show the payload and headers in the dashboard</a>'
        return format_html(link, event._state.db, event.event_id)


def _add_states(events: Any, alias: str) -> None:
    with joined(alias) as connection:
        found = states_of(connection, [event.id for event in events])
    for event in events:
        event.states = found[event.id]


class _WithEvent(_ReadOnlyAdmin):
    """Lists of rows that point to an event, which somebody may have deleted."""

    list_display_links = None

    def get_queryset(self, request: HttpRequest) -> Any:
        event = OutboxEvent.objects.filter(id=OuterRef("id"))
        columns = {name: Subquery(event.values(name)) for name in ("event_id", "event_type", "event_key")}
        return super().get_queryset(request).annotate(**columns)

    def event(self, row: Any) -> str:
        return f"{row.event_type} {row.event_id}" if row.event_id else f"row:{row.id}"

    def key(self, row: Any) -> str | None:
        return "(every key)" if getattr(row, "key_hash", None) == EVERY_KEY else row.event_key


@admin.register(DeadLetter)
class DeadLetterAdmin(_WithEvent):
    list_display = ("event", "key", "attempts", "error", "error_at")
    search_fields = ("error",)
    actions = ("replay",)

    def has_replay_permission(self, request: Any) -> bool:
        return bool(request.user.has_perm("pillarbox.replay_deadletter"))

    @admin.action(description="Replay: send again, under the same event id", permissions=["replay"])
    def replay(self, request: HttpRequest, queryset: Any) -> None:
        chosen = list(queryset.values_list("event_id", flat=True)[:NEWEST])
        with transaction.atomic(queryset.db), joined(queryset.db) as connection:
            count = replay(
                connection, sorted(set(chosen) - {None}), by=request.user.get_username(), reason="Django admin"
            )
        self.message_user(request, f"{count} of {len(chosen)} will be sent again.")


@admin.register(HeldKey)
class HeldKeyAdmin(_WithEvent):
    list_display = ("key", "destination", "mode", "event", "since", "due_at", "reason")


@admin.register(Overview)
class OverviewAdmin(_ReadOnlyAdmin):
    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(answer, cacheable=True)  # the page says what may be kept
        return [
            path("", self.admin_site.admin_view(first), name="pillarbox_overview_changelist"),
            path("<str:alias>/", view),
            path("<str:alias>/<str:screen>", view),
        ]


# JOINED The page within the admin site, behind its login and by its permissions.
if TYPE_CHECKING:
    from pillarbox.dashboard.site import Site


def first(request: HttpRequest) -> HttpResponse:
    """Each database has its page; the admin's index leads to the first."""
    return HttpResponseRedirect(f"./{conf.current().databases[0]}/")


@csrf_exempt  # each form has a ticket, signed for its user
def answer(request: Any, alias: str, screen: str = "") -> HttpResponse:
    request.get_host()  # checks ALLOWED_HOSTS, which Django does only if some middleware asks for the host
    if not request.user.has_perm("pillarbox.view_overview"):
        raise PermissionDenied
    if alias not in conf.current().databases:
        raise Http404
    try:
        site = get_site(conf.current(), alias)
    except (MissingDependencyError, ConfigError) as error:
        return HttpResponse(str(error), status=500, content_type="text/plain; charset=utf-8")
    from pillarbox.dashboard.messages import Request, User

    user = User(
        request.user.get_username(), "operator" if request.user.has_perm("pillarbox.operate_outbox") else "viewer"
    )
    found = site.answer(Request(request.method, screen, request.GET.urlencode(), request.headers, user, request.body))
    return HttpResponse(found.body, status=found.status, headers=found.headers)


@lru_cache(maxsize=64)
def get_site(settings: conf.Settings, alias: str) -> Site:
    from pillarbox.dashboard import DashboardOptions
    from pillarbox.dashboard.site import Site

    try:
        options = DashboardOptions(**({"name": alias} if settings.databases[1:] else {}) | settings.values["PAGE"])
    except TypeError as error:
        raise ConfigError(
            f'PILLARBOX["PAGE"]: {error}.', fix="Use the names of pillarbox.dashboard.DashboardOptions."
        ) from error
    config = config_for(engines.standalone_engine(alias), settings.values["BROKER"] or None)
    return Site(config, options, salted_hmac(__name__, alias, algorithm="sha256").hexdigest())
