"""How Pillarbox verifies the certificate of a database, a broker or an HTTP server."""

from __future__ import annotations

import ssl
from typing import Final

SKIPPED_CHECKS: Final = ssl.VERIFY_X509_STRICT
"""Since 3.13, Python by default rejects certificates that lack certain extensions.

Those include the certificates that MySQL generates, and those of a CA made with a plain `openssl req`. libpq,
librdkafka and older versions of Python accept them. The chain, the dates and the host name are still verified.
"""


def create_verifying_context(ca_file: str | None = None, ca_folder: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies the chain and the host name. By default, it trusts the system's CAs."""
    context = ssl.create_default_context(cafile=ca_file, capath=ca_folder)
    context.verify_flags &= ~SKIPPED_CHECKS
    return context
