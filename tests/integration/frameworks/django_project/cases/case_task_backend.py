"""The backend for ``django.tasks``, or for its backport before Django 6.0."""

import sys
from contextlib import suppress
from datetime import datetime, timedelta
from importlib import import_module

import django
import pytest
from django.db.transaction import atomic, on_commit
from django.test import TestCase, override_settings
from django.utils import timezone
from shop.models import Reservation

from pillarbox import Event, FailurePolicy, PillarboxError
from pillarbox.frameworks.django import TaskBackend, TaskConsumer, captured_events, outbox

_PACKAGE = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
task, signals = import_module(_PACKAGE).task, import_module(f"{_PACKAGE}.signals")


@task
def reserve(order_id, *, fail=False):
    Reservation.objects.create(order_id=order_id)
    if fail:
        raise KeyError(order_id)
    return order_id


@task
async def reserve_async(order_id, *, fail=False):
    await Reservation.objects.acreate(order_id=order_id)
    if fail:
        raise KeyError(order_id)


@task(takes_context=True, queue_name="emails")
def send_email(context, order_id):
    contexts.append(context)


def not_a_task():
    Reservation.objects.create(order_id=666)


renamed, contexts = task(not_a_task), []


def reserved():
    return sorted(Reservation.objects.values_list("order_id", flat=True))


class TaskBackendCases(TestCase):
    databases = frozenset({"default", "other"})

    def setUp(self):
        self.events = self.enterContext(captured_events())
        self.consumer = TaskConsumer()

    def test_a_task_joins_the_transaction_and_runs_once(self):
        with atomic():
            result = reserve.enqueue(1)
            with suppress(KeyError), atomic():
                reserve.enqueue(2)
                raise KeyError
        assert (result.id, result.status, reserved()) == (str(self.events.one().id), "READY", [])
        self.events.deliver_to(self.consumer)
        self.events.deliver_to(self.consumer, again=True)
        assert reserved() == [1]

    def test_a_task_can_be_enqueued_outside_a_transaction(self):
        reserve.enqueue(1)
        with self.captureOnCommitCallbacks(execute=True), atomic():
            on_commit(lambda: reserve.enqueue(order_id=2))
        self.events.deliver_to(self.consumer)
        assert reserved() == [1, 2]

    def test_a_transaction_on_another_database_is_refused(self):
        with atomic("other"), pytest.raises(PillarboxError, match=r"PB-020.*DATABASE"):
            reserve.enqueue(1)
        with atomic("other"), atomic():
            with pytest.raises(PillarboxError, match=r"PB-021.*DATABASE"):
                reserve.enqueue(1)
            reserve.using(backend="explicit").enqueue(2)
        self.events.deliver_to(TaskConsumer(backend="explicit"))
        assert reserved() == [2]

    def test_an_atomic_async_task_shares_the_transaction_of_its_inbox_record(self):
        from asgiref.sync import async_to_sync

        async_to_sync(reserve_async.aenqueue)(1)
        reserve_async.enqueue(2, fail=True)
        with pytest.raises(KeyError):
            self.events.deliver_to(TaskConsumer(atomic=True))
        assert reserved() == [1]

    def test_run_after_delays_a_task_which_can_then_be_canceled(self):
        tomorrow = timezone.now() + timedelta(days=1)
        reserve.using(run_after=tomorrow).enqueue(1)
        with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
            reserve.using(run_after=datetime.now() + timedelta(hours=23)).enqueue(2)  # noqa: DTZ005
        with atomic():
            assert outbox.cancel(reserve.using(run_after=tomorrow).enqueue(3).id)
        self.events.deliver_to(self.consumer, at=tomorrow - timedelta(hours=2))
        assert reserved() == []
        self.events.deliver_to(self.consumer, at=tomorrow)
        assert reserved() == [1, 2]

    def test_each_queue_has_its_own_consumer(self):
        result = send_email.enqueue(1)
        assert self.events.one().to == "tasks-emails"
        assert self.events.deliver_to(self.consumer).applied == 0
        self.events.deliver_to(TaskConsumer("emails"))
        context = contexts.pop()
        assert (context.task_result.id, context.task_result.args, context.attempt) == (result.id, [1], 1)

    def test_signals_report_each_step(self):
        def record(task_result, **_):
            seen.append(task_result)

        seen, self.consumer = [], TaskConsumer(atomic=True, failures=FailurePolicy(on_error={KeyError: "dead_letter"}))
        for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
            signal.connect(record)
            self.addCleanup(signal.disconnect, record)
        reserve.enqueue(1)
        with self.captureOnCommitCallbacks(execute=True):
            self.events.deliver_to(self.consumer)
            assert [result.status for result in seen] == ["READY", "RUNNING"]
        assert seen.pop().return_value == 1
        reserve.enqueue(2, fail=True)
        with self.assertLogs(_PACKAGE, "ERROR"), pytest.raises(KeyError):
            self.events.deliver_to(self.consumer)
        assert (seen[-1].status, seen[-1].errors[0].exception_class, reserved()) == ("FAILED", KeyError, [1])

    def test_a_message_can_neither_call_another_function_nor_import_a_module(self):
        for name in (f"{__name__}.not_a_task", f"{__name__}.reserve.func", "os.getpid", "this.s", "", "."):
            with captured_events() as events, atomic():
                outbox.add(Event({"task": name, "args": [], "kwargs": {}}, type="django.task"), "tasks-default")
            with pytest.raises(PillarboxError, match="has no handler for"):
                events.deliver_to(self.consumer)
        assert "this" not in sys.modules
        assert reserved() == []

    def test_a_missing_task_is_ignored_only_by_its_exact_name(self):
        with atomic():
            outbox.add(Event({"task": "shop.tasks.old", "args": [], "kwargs": {}}, type="django.task"), "tasks-default")
        self.consumer.ignore("*", "shop.tasks.*")
        with pytest.raises(PillarboxError, match=r"consumer\.ignore\('shop.tasks.old'\)"):
            self.events.deliver_to(self.consumer)
        self.consumer.ignore("shop.tasks.old")
        assert self.events.deliver_to(self.consumer).unhandled == 1

    def test_a_message_cannot_run_a_task_of_another_queue_or_backend(self):
        reserve_async.using(queue_name="emails").enqueue(1)
        stolen = self.events.one().payload.get("signature", "")
        for name, signature, queue, backend in [
            ("send_email", "", "default", "default"),
            ("reserve", "", "default", "explicit"),
            ("reserve", stolen, "emails", "default"),
            ("reserve_async", stolen, "default", "explicit"),
        ]:
            consumer = TaskConsumer(queue, backend=backend)
            call = {"task": f"{__name__}.{name}", "args": [1], "kwargs": {}, "signature": signature}
            with captured_events() as events, atomic():
                outbox.add(Event(call, type="django.task"), consumer.name)
            with pytest.raises(PillarboxError, match="is declared for the queue"):
                events.deliver_to(consumer)
        assert (reserved(), contexts) == ([], [])

    def test_using_moves_a_task_to_another_queue_or_backend(self):
        reserve.using(queue_name="emails").enqueue(1)
        reserve.using(backend="explicit").enqueue(2)
        assert self.events.deliver_to(self.consumer).received == 0
        self.events.deliver_to(TaskConsumer("emails"))
        self.events.deliver_to(TaskConsumer(backend="explicit"))
        assert reserved() == [1, 2]

    def test_unsupported_calls_and_settings_are_refused(self):
        with pytest.raises(Exception, match="priority"):
            reserve.using(priority=1)
        with pytest.raises(TypeError, match="Unsupported type"):
            reserve.enqueue(Reservation())
        with pytest.raises(PillarboxError, match=r"PB-010.*could not run it"):
            renamed.enqueue()
        with pytest.raises(PillarboxError, match=r"PB-041.*'missing'"):
            TaskConsumer("missing").run()
        with pytest.raises(PillarboxError, match=r"PB-001.*'USING'"):
            TaskBackend("default", {"OPTIONS": {"USING": "default"}})
        assert not self.events.committed()
