"""OpenTelemetry: one trace from the request to the handler. On wherever the process has a tracer provider.

This file imports nothing of OpenTelemetry; the others do, and are imported only once :func:`is_on` says so.
"""

import sys


def is_on() -> bool:
    """Whether somebody has set a tracer provider. Asked each time: servers set theirs after the fork."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not hasattr(trace, "get_tracer_provider"):  # another thread is importing it
        return False
    return type(trace.get_tracer_provider()) not in (trace.ProxyTracerProvider, trace.NoOpTracerProvider)
