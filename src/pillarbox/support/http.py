"""Sends HTTP requests to management APIs, without exposing their passwords to a proxy or a redirect."""

from __future__ import annotations

import ssl
import urllib.error
import urllib.request
from typing import Any

from pillarbox.support.certificates import create_verifying_context


class _NoDowngradeRedirectHandler(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, req: Any, fp: Any, code: int, msg: str, headers: Any, newurl: str) -> Any:
        if req.type == "https" and not newurl.lower().startswith("https:"):
            fp.close()
            raise urllib.error.URLError("the server redirects from https to an address without TLS")
        return super().redirect_request(req, fp, code, msg, headers, newurl)


def open_url(request: urllib.request.Request | str, *, timeout: float, context: ssl.SSLContext | None = None) -> Any:
    """Like ``urllib.request.urlopen``, but only https uses a proxy, and a redirect from it to http raises URLError."""
    url = request if isinstance(request, str) else request.full_url
    if context is None and url.lower().startswith("https:"):
        context = create_verifying_context()

    # A proxy could read the password in a plain request. A hosted https API may be reachable only through a proxy.
    proxies = {scheme: proxy for scheme, proxy in urllib.request.getproxies().items() if scheme == "https"}
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler(proxies), urllib.request.HTTPSHandler(context=context), _NoDowngradeRedirectHandler
    )
    return opener.open(request, timeout=timeout)


def add_proxy_advice(message: str, url: str) -> str:
    """Extend the message about a failed request, if requests to ``url`` use a proxy."""
    if not url.lower().startswith("https://") or "https" not in urllib.request.getproxies():
        return message

    address = url.split("/")[2]
    if urllib.request.proxy_bypass(address):
        return message

    # The proxy's own URL is left out, because it can contain a password.
    return f"{message} The request used the proxy in HTTPS_PROXY. To connect directly, add the host to NO_PROXY."
