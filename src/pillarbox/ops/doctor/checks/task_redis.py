"""The part of the check `redis-settings` that examines the Redis servers of Celery and Dramatiq."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future
from typing import TYPE_CHECKING

from pillarbox.brokers.tasks.publisher import TaskApplication
from pillarbox.errors import BrokerError, BrokerUnavailableError
from pillarbox.ops.doctor.checks import failed, passed, unknown, warned
from pillarbox.ops.doctor.checks.tasks import list_applications_in_use
from pillarbox.ops.doctor.context import REQUEST_TIMEOUT, CheckContext
from pillarbox.ops.doctor.report import Evidence
from pillarbox.support.process.background_work import create_thread

if TYPE_CHECKING:
    from pillarbox.brokers.redis.durability import ServerSettings


def list_applications_on_redis(context: CheckContext) -> list[TaskApplication]:
    """Return the applications that send tasks through the outbox to Redis."""
    return [application for application in list_applications_in_use(context) if application.identity.type == "redis"]


def check_task_redis(context: CheckContext, application: TaskApplication) -> Iterator[Evidence]:
    """Report the settings with which the application's Redis can lose a task that the relay has sent."""
    from pillarbox.brokers.redis.durability import find_task_broker_problems, find_task_broker_risks

    name = application.name
    context.failures.raise_if_unavailable_or_timed_out(application)
    try:
        settings = _read_settings(application)
    except BrokerError as error:
        yield context.failures.record(error).evidence
        return

    report = warned if application.accepts_loss else failed
    evidence = [report(f"{name}: {text}", fix) for text, fix in find_task_broker_problems(settings)]
    evidence += [warned(f"{name}: {text}", fix) for text, fix in find_task_broker_risks(settings)]

    values = {
        "appendonly": settings.info.get("aof_enabled"),
        "appendfsync": settings.config.get("appendfsync"),
        "maxmemory-policy": settings.maxmemory_policy,
    }
    hidden = [setting for setting, value in values.items() if value is None]
    if hidden:
        fix = "Check in your provider's settings that Redis syncs each write to disk, and evicts no keys."
        evidence.append(unknown(f"{name}: the server hides {', '.join(hidden)}", fix))

    yield from evidence or [passed(f"{name}: each sent task is on disk, and queues are not evicted")]


def _read_settings(application: TaskApplication) -> ServerSettings:
    """Read the settings in a thread, because the application's own client may have no timeout."""
    from pillarbox.brokers.redis.durability import read_task_broker_settings

    settings: Future[ServerSettings] = Future()

    def read() -> None:
        try:
            with application.open_redis_client(REQUEST_TIMEOUT) as client:
                result = read_task_broker_settings(client)
            settings.set_result(result)
        except Exception as error:  # noqa: BLE001 - raised again in the thread that waits for the result
            settings.set_exception(error)

    create_thread(target=read, name="pillarbox-doctor", daemon=True).start()

    timeout = REQUEST_TIMEOUT * (len(application.identity.addresses) + 1)  # Each address may use up one timeout.
    try:
        return settings.result(timeout)
    except Exception as error:
        reason = f"{type(error).__name__}: {error}" if settings.done() else f"no response within {timeout} s"
        raise BrokerUnavailableError(
            f"{application.name} cannot read the settings of {application.identity}: {reason}"
        ) from error
