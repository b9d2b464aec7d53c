"""The page within the admin site, behind its login and by its permissions."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any

from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.crypto import salted_hmac
from django.views.decorators.csrf import csrf_exempt

from pillarbox.django import conf, engines
from pillarbox.errors import ConfigError, MissingDependencyError
from pillarbox.relay_factory import config_for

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
        site = site_of(conf.current(), alias)
    except (MissingDependencyError, ConfigError) as error:
        return HttpResponse(str(error), status=500, content_type="text/plain; charset=utf-8")
    from pillarbox.dashboard.messages import Request, User

    user = User(
        request.user.get_username(), "operator" if request.user.has_perm("pillarbox.operate_outbox") else "viewer"
    )
    found = site.answer(Request(request.method, screen, request.GET.urlencode(), request.headers, user, request.body))
    return HttpResponse(found.body, status=found.status, headers=found.headers)


@lru_cache(maxsize=64)
def site_of(settings: conf.Settings, alias: str) -> Site:
    from pillarbox.dashboard import PageOptions
    from pillarbox.dashboard.site import Site

    try:
        options = PageOptions(**({"name": alias} if settings.databases[1:] else {}) | settings.values["PAGE"])
    except TypeError as error:
        raise ConfigError(
            f'PILLARBOX["PAGE"]: {error}.', fix="Use the names of pillarbox.dashboard.PageOptions."
        ) from error
    config = config_for(engines.login_of(alias), settings.values["BROKER"] or None)
    return Site(config, options, salted_hmac(__name__, alias, algorithm="sha256").hexdigest())
