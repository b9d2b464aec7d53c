"""``delay`` and ``send`` take the method that a project already calls, so that its tests keep their mocks."""

import asyncio
import operator
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest.mock import patch

import dramatiq
import pytest
from celery import Celery, Task
from dramatiq.brokers.stub import StubBroker
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from pillarbox import errors, relay_for
from pillarbox.frameworks.celery import delay
from pillarbox.frameworks.dramatiq import configure, send
from pillarbox.testing.sql.stored_events import read_schedule
from tests.support.frameworks.workers import installed_engine


class TenantActor(dramatiq.Actor):
    def send_with_options(self, **options):
        if options.get("args") == ("duplicate",):
            return None
        return super().send_with_options(tenant="acme", **options)


class Project:
    """The names that a project's module would have."""

    def __init__(self):
        self.billed = []

        def bill(order_id):
            self.billed.append(order_id)

        self.app = Celery("shop", broker="redis://127.0.0.1:1", set_as_current=False, fixups=[])
        self.bill = self.app.task(bill, name="bill", shared=False)

        self.broker = StubBroker()
        configure(self.broker)
        self.actor = dramatiq.actor(bill, broker=self.broker)
        self.tenants_actor = dramatiq.actor(bill, actor_name="tenants", actor_class=TenantActor, broker=self.broker)

    def find(self, path):
        return operator.attrgetter(path)(self)


@pytest.fixture
def project():
    project = Project()
    with project.app:
        yield project


@pytest.fixture
def engine(sqlite_url):
    with installed_engine(sqlite_url) as engine:
        yield engine


@pytest.fixture
def session(engine):
    with Session(engine) as session, session.begin():
        yield session


CALLS = {
    "bill.delay": (delay, [7], {}),
    "bill.apply_async": (delay, [[7]], {"queue": "mail", "countdown": 60}),
    "app.send_task": (delay, ["bill", [7]], {"queue": "mail", "countdown": 60}),
    "actor.send": (send, [7], {}),
    "actor.send_with_options": (send, [], {"args": (7,), "delay": 60_000}),
}


@pytest.mark.parametrize("autospec", [None, True])
@pytest.mark.parametrize("mocked", ["method", "method of the class", "whole object"])
@pytest.mark.parametrize("path", CALLS)
def test_a_mock_gets_its_usual_call(project, session, pillarbox_outbox, path, mocked, autospec):
    store, args, kwargs = CALLS[path]
    owner_name, method_name = path.split(".")
    owner = project.find(owner_name)
    target = {
        "method": (owner, method_name),
        "method of the class": (owner.__class__, method_name),
        "whole object": (project, owner_name),
    }[mocked]
    store(session, project.find(path), *args, **kwargs)  # An earlier test may have made a real call.

    with patch.object(*target, autospec=autospec) as mock:
        project.find(path)(*args, **kwargs)
        assert isinstance(store(session, project.find(path), *args, **kwargs), str)

    method = getattr(mock, method_name) if mocked == "whole object" else mock
    usual_call, our_call = method.mock_calls  # This includes any calls on the results.
    assert our_call == usual_call

    store(session, project.find(path), *args, **kwargs)
    session.commit()
    assert len(pillarbox_outbox.committed()) == 2


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize(
    ("store", "passed", "usual", "mocked"),
    [
        (delay, "bill", "bill.delay", "bill.delay"),
        (delay, "bill.delay", "bill.delay", "bill.apply_async"),
        (send, "actor", "actor.send", "actor.send"),
        (send, "actor.send", "actor.send", "actor.send_with_options"),
    ],
)
def test_a_mock_of_the_method_that_the_call_would_reach_gets_its_usual_call(
    project, session, pillarbox_outbox, store, passed, usual, mocked, is_eager
):
    project.app.conf.task_always_eager = is_eager
    owner_name, method_name = mocked.split(".")

    with patch.object(project.find(owner_name), method_name, return_value=None) as mock:
        project.find(usual)(7)
        store(session, project.find(passed), 7)

    usual_call, our_call = mock.call_args_list
    assert our_call == usual_call
    session.commit()
    assert not pillarbox_outbox.committed()


@pytest.mark.parametrize("target", ["celery.Task.apply_async", "celery.Celery.send_task"])
def test_a_signature_may_end_in_a_mock(project, session, target):
    with patch(target, return_value=None) as mock:
        delay(session, project.bill.s(7))

    mock.assert_called_once()


def test_a_task_is_still_stored_if_a_test_only_watches_apply_async(project, session, pillarbox_outbox):
    with patch.object(project.bill, "apply_async", wraps=project.bill.apply_async) as spy:
        task_id = delay(session, project.bill, 7)
    session.commit()

    spy.assert_called_once()
    assert str(pillarbox_outbox.committed().one().id) == task_id


def test_the_id_of_a_mocks_result_is_returned(project, session):
    with patch.object(project, "bill") as bill, patch.object(project, "actor") as actor:
        bill.delay.return_value.id = "task-1"
        actor.send.return_value.message_id = "message-1"

        assert (delay(session, bill.delay, 7), send(session, actor.send, 7)) == ("task-1", "message-1")


@pytest.mark.parametrize("path", CALLS)
def test_a_method_and_its_mock_are_awaited_with_an_async_session(project, engine, pillarbox_outbox, path):
    store, args, kwargs = CALLS[path]
    owner_name, method_name = path.split(".")

    async def work():
        async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        async with AsyncSession(async_engine) as session, session.begin():
            with patch.object(project.find(owner_name), method_name) as mock:
                await store(session, project.find(path), *args, **kwargs)
            stored_id = await store(session, project.find(path), *args, **kwargs)
        await async_engine.dispose()

        mock.assert_called_once_with(*args, **kwargs)
        return stored_id

    assert asyncio.run(work()) == str(pillarbox_outbox.committed().one().id)


def test_eager_mode_runs_a_tasks_methods_after_the_commit_and_does_not_affect_send_task(
    project, session, pillarbox_outbox
):
    project.app.conf.task_always_eager = True

    delay(session, project.bill.delay, 1)
    assert delay(session, project.bill.apply_async, [2], task_id="order-2") == "order-2"
    with pytest.warns(Warning, match="no effect on send_task"):
        delay(session, project.app.send_task, "bill", [3])
    assert project.billed == []

    session.commit()
    assert project.billed == [1, 2]
    assert pillarbox_outbox.committed().one().payload[0] == [3]


def test_a_method_is_checked_like_a_signature(project, session):
    class LockingTask(Task):
        def apply_async(self, *args, **options): ...

    locking = project.app.task(project.bill.run, name="locking", base=LockingTask, shared=False)
    with pytest.raises(errors.ConfigError, match="overrides apply_async"):
        delay(session, locking.delay, 7)

    other_broker = project.app.connection("redis://other")
    with pytest.raises(errors.InvalidEventError, match="another broker"):
        delay(session, project.bill.apply_async, [7], connection=other_broker)
    with pytest.raises(errors.InvalidEventError, match="another broker"):
        delay(session, project.app.send_task, "bill", [7], connection=other_broker)


def test_other_methods_and_positional_options_are_refused(project, session):
    with pytest.raises(errors.InvalidEventError, match=r"got Task\.apply\."):
        delay(session, project.bill.apply, [7])
    with pytest.raises(errors.InvalidEventError, match=r"got Actor\.message\."):
        send(session, project.actor.message, 7)
    with pytest.raises(errors.InvalidEventError, match="options by name"):
        delay(session, project.app.send_task, "bill", [7], {}, 60)
    with pytest.raises(errors.ConfigError, match="enqueued 0 messages"):
        send(session, project.tenants_actor.send, "duplicate")

    assert project.billed == []


def test_an_actors_method_sends_its_usual_message(project, engine):
    def make_calls(call):
        call(project.actor.send, 7, delay="an argument")
        call(project.actor.send_with_options, kwargs={"order_id": 8}, max_retries=2, on_failure=project.actor)
        call(project.tenants_actor.send, 9)

    def take_messages():
        queue = project.broker.queues["default"]
        messages = [dramatiq.Message.decode(queue.get()) for _ in range(queue.qsize())]
        return sorted(repr(message.copy(message_id="", message_timestamp=0)) for message in messages)

    make_calls(operator.call)
    expected = take_messages()
    assert len(expected) == 3

    with Session(engine) as session, session.begin():
        make_calls(partial(send, session))
    assert take_messages() == []

    relay_for(engine, tasks=project.broker).run(until_empty=True)
    assert take_messages() == expected


@pytest.mark.parametrize("wait", [3_600_000, timedelta(hours=1)])
def test_the_delay_of_send_with_options_is_spent_in_the_outbox(project, engine, session, pillarbox_outbox, wait):
    earliest = datetime.now(UTC) + timedelta(hours=1)
    send(session, project.actor.send_with_options, args=(7,), delay=wait)
    latest = datetime.now(UTC) + timedelta(hours=1)
    session.commit()

    event = pillarbox_outbox.committed().one()
    with engine.connect() as connection:
        (due_at,) = read_schedule(connection).values()
    assert earliest <= due_at <= latest
    assert (event.to, event.payload["options"]) == ("dramatiq:default/default", {})
