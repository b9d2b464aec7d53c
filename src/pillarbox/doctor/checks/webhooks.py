"""The check of the webhook endpoints."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from pillarbox.brokers.webhooks.routing import make_webhook_publisher
from pillarbox.doctor.checks import check, failed, passed, warned
from pillarbox.doctor.context import REQUEST_TIMEOUT, CheckContext, NotApplicableError
from pillarbox.doctor.report import Evidence
from pillarbox.errors import ConfigError, MissingDependencyError
from pillarbox.events.webhook_signing import DESTINATION_PREFIX, LOCAL_HOSTS, is_webhook
from pillarbox.text.i18n import gettext


@check(
    title=gettext("Webhook endpoints are configured and reachable"),
    why=gettext("Events for an unknown or unreachable endpoint wait in the outbox. Without TLS, others can read them."),
)
def webhook_endpoints(context: CheckContext) -> Iterator[Evidence]:
    """Connect to each endpoint and verify its certificate. No request is sent, so the secret is not tested."""
    configured = context.config.webhooks
    used = {name.removeprefix(DESTINATION_PREFIX) for name, _ in context.all_destinations if is_webhook(name)}
    for name in sorted(used - configured.keys()):
        text = f"the outbox has events for the endpoint {name!r}, which is not in these settings"
        yield failed(text, f"Add [webhooks.{name}], or run `pillarbox redirect` if the name is misspelled.")
    try:
        publisher = make_webhook_publisher(configured, REQUEST_TIMEOUT)
    except (ConfigError, MissingDependencyError) as error:
        yield failed(error.message, error.fix)
        return
    if publisher is None:
        if not used:
            raise NotApplicableError("no webhook endpoints are configured")
        return
    with closing(publisher):
        errors = publisher.check_connections()
    for name, endpoint in publisher.endpoints.items():
        if errors[name]:
            yield failed(f"cannot connect to {name!r}: {errors[name]}", f"Check webhooks.{name}.url and the server.")
        elif endpoint.url.scheme == "http" and endpoint.url.host not in LOCAL_HOSTS:
            yield warned(f"{name!r} accepts connections, but without TLS", f"Use https:// in webhooks.{name}.url.")
        else:
            yield passed(f"{name!r} accepts connections")
