"""A child process that performs one drain run and exits."""

from __future__ import annotations

import cProfile
import io
import pstats
from dataclasses import asdict, replace

from bench.job import Figures, Job, Stopwatch
from bench.machine import rss_mib
from bench.processes.child import Child, ChildConfig, reply

TIMEOUT = 600  # Seconds per drain.
PROFILE_LINES = 30


def measure(job: Job) -> Figures:
    """Run ``job`` in a new process, so that neither side inherits the other's imports, caches or garbage."""
    child = Child("drain", asdict(job))
    try:
        return Figures(**child.receive(TIMEOUT))
    finally:
        child.kill()


def main(config: ChildConfig) -> None:
    """Run the job whose fields are in ``config`` and report the measurements."""
    reply(asdict(run_job(Job(**config))))


def run_job(job: Job) -> Figures:
    """Run ``job`` in this process, importing only the chosen side."""
    if job.side == "raw":
        from bench.raw import run
    else:
        from bench.product import run

    if job.traced:
        _enable_tracing()

    watch = Stopwatch()
    if not job.profile:
        run(job, watch)
        return replace(watch.figures(), rss_mib=rss_mib(peak=True))

    profiler = cProfile.Profile()
    profiler.runcall(run, job, watch)
    text = io.StringIO()
    pstats.Stats(profiler, stream=text).sort_stats("tottime").print_stats(PROFILE_LINES)
    return watch.figures(text.getvalue())


def _enable_tracing() -> None:
    """Set up the OpenTelemetry SDK with an exporter that serializes spans during the drain and discards them."""
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
    from opentelemetry.trace import set_tracer_provider

    from pillarbox.core.tracing import spans

    provider = TracerProvider()
    exporter = ConsoleSpanExporter(out=io.StringIO(), formatter=lambda s: s.to_json(None))
    provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=100))
    set_tracer_provider(provider)
    spans.tracer()  # Keep one-time initialization out of the per-event cost.
