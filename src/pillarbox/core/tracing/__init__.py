"""OpenTelemetry tracing, which links a request to the handlers of its events.

Tracing is enabled in any process that has a tracer provider. Only `spans.py` imports OpenTelemetry, so import `spans`
only after `is_enabled` has returned True.
"""

import sys


def is_enabled() -> bool:
    """Return whether a tracer provider is set. The result is not cached, because servers set theirs after forking."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not hasattr(trace, "get_tracer_provider"):  # Another thread may still be importing it.
        return False
    return type(trace.get_tracer_provider()) not in (trace.ProxyTracerProvider, trace.NoOpTracerProvider)
