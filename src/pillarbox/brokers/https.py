"""HTTP requests to the management interfaces of brokers and monitoring systems."""

from __future__ import annotations

import ssl
import urllib.error
import urllib.request
from typing import Any


class _KeepTls(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, req: Any, fp: Any, code: int, msg: str, headers: Any, newurl: str) -> Any:
        if req.type == "https" and not newurl.lower().startswith("https:"):
            fp.close()
            raise urllib.error.URLError("the server redirects from https to an address without TLS")
        return super().redirect_request(req, fp, code, msg, headers, newurl)


def open_url(request: urllib.request.Request | str, *, timeout: float, context: ssl.SSLContext | None = None) -> Any:
    """Like ``urllib.request.urlopen``, but a redirect from https to plain text raises URLError."""
    opener = urllib.request.build_opener(urllib.request.HTTPSHandler(context=context), _KeepTls)
    return opener.open(request, timeout=timeout)
