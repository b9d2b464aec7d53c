"""One side of one round of a drain, which then ends."""

from __future__ import annotations

import cProfile
import io
import pstats
from dataclasses import asdict, replace

from bench.job import Figures, Job, Stopwatch
from bench.machine import rss_mib
from bench.processes.child import Child, Told, say

TIMEOUT = 600  # seconds for one drain
LINES = 30  # of the profile


def measure(job: Job) -> Figures:
    """Run ``job`` in a new process, so that neither side inherits the other's imports, caches or garbage."""
    child = Child("drain", asdict(job))
    try:
        return Figures(**child.hear(TIMEOUT))
    finally:
        child.kill()


def main(told: Told) -> None:
    """``told``: a job."""
    say(asdict(work(Job(**told))))


def work(job: Job) -> Figures:
    """Run ``job`` here. Only the chosen side is imported."""
    if job.side == "raw":
        from bench.raw import run
    else:
        from bench.product import run
    if job.traced:
        _switch_traces_on()
    watch = Stopwatch()
    if not job.profile:
        run(job, watch)
        return replace(watch.figures(), rss_mib=rss_mib(peak=True))
    profiler = cProfile.Profile()
    profiler.runcall(run, job, watch)
    text = io.StringIO()
    pstats.Stats(profiler, stream=text).sort_stats("tottime").print_stats(LINES)
    return watch.figures(text.getvalue())


def _switch_traces_on() -> None:
    """The SDK, with an exporter that writes each span as JSON while the drain lasts, and sends it nowhere."""
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
    from opentelemetry.trace import set_tracer_provider

    from pillarbox.tracing import spans as sending

    provider, exporter = TracerProvider(), ConsoleSpanExporter(out=io.StringIO(), formatter=lambda s: s.to_json(None))
    provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=100))
    set_tracer_provider(provider)
    sending.tracer()  # what happens once in a process is no cost of an event
