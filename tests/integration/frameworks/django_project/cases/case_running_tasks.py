"""A running consumer of ``django.tasks``, with task bodies that are ordinary under other backends."""

import sys
from contextlib import suppress
from io import StringIO
from unittest import mock

from django.core.management import call_command
from django.db import IntegrityError, close_old_connections, connection, connections, transaction
from django.test import TransactionTestCase
from shop.models import Reservation

from pillarbox import FailurePolicy, RetryPolicy
from pillarbox.core.consumer.startup import first_start
from pillarbox.frameworks.django import TaskConsumer, clear_tables

from .case_adding import column
from .case_task_backend import reserve, reserved, send_email, signals, task

actions = {}


@task(takes_context=True)
def call(context, name):
    actions[name](context)


def publish():
    call_command("pillarbox", "relay", "--until-empty", stderr=StringIO())


class RunningTasks(TransactionTestCase):
    available_apps = ("shop", "pillarbox.frameworks.django")

    def setUp(self):
        self.addCleanup(clear_tables)

    def run_task(self, action, *, attempts=1, atomic=False):
        """Run ``action`` as a task until it succeeds or becomes a dead letter, and return the consumer's counters."""
        actions["action"] = action
        call.enqueue("action")
        publish()
        consumer = TaskConsumer(
            atomic=atomic, failures=FailurePolicy(retry=RetryPolicy(base=0.01, cap=0.01, max_attempts=attempts))
        )
        with consumer.start() as running:
            running.wait_until(lambda: running.stats.applied + running.stats.dead, 60)
        return consumer.stats

    def test_the_first_worker_runs_tasks_that_have_waited_for_long(self):
        with mock.patch.object(first_start, "_OLD_SECONDS", 0):
            assert self.run_task(lambda _: None).applied == 1

    def test_a_task_can_enqueue_more_tasks_than_one_transaction_allows(self):
        assert self.run_task(lambda _: [send_email.enqueue(number) for number in range(1_001)]).applied == 1
        assert column("SELECT COUNT(*) FROM pillarbox_event") == [1_002]

    def test_a_task_manages_its_own_transactions_and_connections(self):
        def work(_):
            with suppress(IntegrityError):
                Reservation.objects.create(order_id=None)
            with transaction.atomic(durable=True):
                Reservation.objects.create(order_id=1)
            close_old_connections()
            connections.close_all()
            Reservation.objects.create(order_id=2)
            assert connection.get_autocommit()

        assert self.run_task(work).applied == 1
        assert reserved() == [1, 2]

    def test_a_task_can_record_each_failed_attempt(self):
        def fail(context):
            Reservation.objects.create(order_id=context.attempt)
            raise KeyError

        assert self.run_task(fail, attempts=3).dead == 1
        assert reserved() == [1, 2, 3]

    def test_django_logs_only_the_last_failed_attempt_as_an_error(self):
        with self.assertLogs(signals.logger) as logs:
            assert self.run_task(lambda _: 1 / 0, attempts=3).dead == 1
        assert [record.levelname for record in logs.records] == ["INFO", "INFO", "INFO", "ERROR"]

    def test_the_writes_of_an_atomic_task_take_effect_once(self):
        def fail_twice(context):
            Reservation.objects.create(order_id=context.attempt)
            assert context.attempt == 3

        assert self.run_task(fail_twice, attempts=3, atomic=True).applied == 1
        assert reserved() == [3]

    def test_sys_exit_counts_as_a_failed_attempt(self):
        stats = self.run_task(lambda _: sys.exit(0), attempts=2)
        assert (stats.retried, stats.dead) == (1, 1)

    def test_an_unknown_task_runs_as_soon_as_a_process_has_it(self):
        failures = FailurePolicy(retry=RetryPolicy(base=3_600, cap=3_600))
        reserve.enqueue(1)
        publish()
        with (
            mock.patch(f"{reserve.func.__module__}.reserve", None),
            TaskConsumer(failures=failures).start() as old_release,
        ):
            old_release.wait_until(lambda: column("SELECT 1 FROM pillarbox_inbox_parked WHERE state = 'RETRY'"), 30)
        with TaskConsumer(failures=failures).start() as new_release:
            new_release.wait_until(lambda: new_release.stats.applied, 30)
        assert reserved() == [1]
