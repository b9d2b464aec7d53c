"""Correct handlers and views with Django. This prints their errors as JSON. Its argument is the database's URL."""

import asyncio
import json
import sys
from contextlib import suppress
from typing import Any

from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.contrib.sessions.backends.db import SessionStore
from django.core.cache import caches
from django.db import IntegrityError, connection, transaction
from django.db.models.functions import TruncDay
from django.db.models.signals import post_save
from shop.models import Order, Reservation

from pillarbox import Event, Received
from pillarbox.frameworks.django import Consumer, outbox
from tests.support.correct_programs import ONE_ATTEMPT, Programs, run_functions, run_handlers

handler = Programs()
view = Programs()


@handler
def use_the_database_cache(event: Received) -> None:
    caches["default"].get_or_set("rate", 1)
    caches["default"].incr("rate")


@handler
def use_a_cache_on_another_alias(event: Received) -> None:
    caches["side"].get_or_set("rate", 1)


@handler
def use_the_session_backend(event: Received) -> None:
    store = SessionStore()
    store["cart"] = 1
    store.create()
    store.flush()


@handler
def log_on_another_alias(event: Received) -> None:
    with suppress(Exception):  # Logging never fails its caller.
        Reservation.objects.using("side").create(order_id=1)


@handler
def read_from_a_replica(event: Received) -> None:
    order = Order.objects.create(total=1)
    assert Order.objects.filter(pk=order.pk).exists()
    assert list(User.objects.using("replica").annotate(day=TruncDay("date_joined")))


@handler
def use_cursors_and_locks(event: Received) -> None:
    next(User.objects.iterator(chunk_size=1))
    list(User.objects.select_for_update(no_key=True))
    connection.cursor().execute("SELECT pg_advisory_xact_lock(1)")


@handler
def catch_a_conflict_and_call_a_procedure(event: Received) -> None:
    with suppress(IntegrityError), transaction.atomic():
        User.objects.create(username="first")
    connection.check_constraints()
    connection.cursor().callproc("upper", ["a"])


@handler
def call_async_code(event: Received) -> None:
    async_to_sync(Order.objects.acreate)(total=2)
    assert asyncio.run(User.objects.acount())


@handler
def add_and_write_on_another_alias_after_the_commit(event: Received) -> None:
    outbox.add(Event({}, type="order.done", key="1"), to="elsewhere")
    transaction.on_commit(lambda: Reservation.objects.using("side").create(order_id=2))


def create_first_order(instance: User, **_: Any) -> None:
    with transaction.atomic():
        order = Order.objects.create(total=0)
        outbox.add(Event({}, type="order.placed", aggregate=("order", order.pk)), to="elsewhere")


@view
def add_in_a_receiver_of_an_atomic_save() -> None:
    with transaction.atomic():
        User.objects.create(username="second")


@view
def add_in_a_receiver_of_an_unguarded_save() -> None:
    User.objects.create(username="third")


def main() -> None:
    User.objects.create(username="first")
    errors = run_handlers(sys.argv[1], Consumer("shop", sources=["programs"], failures=ONE_ATTEMPT), handler)

    post_save.connect(create_first_order, sender=User)
    sys.stdout.write(f"errors: {json.dumps(errors | run_functions(view))}\n")
