"""The dashboard of an outbox that has Celery tasks."""

import pytest
from celery import Celery

from pillarbox import Inbox, relay_for
from pillarbox.frameworks.celery import delay
from tests.support.ops.dashboard import SCREENS, DashboardHarness
from tests.support.servers.redis_server import own_redis


@pytest.mark.long
def test_the_screens_name_a_tasks_queue_and_expect_no_consumer_for_it(
    dashboard: DashboardHarness, redis_url: str
) -> None:
    with own_redis() as redis, Celery("shop", broker=redis.url, set_as_current=False, fixups=[]) as app:
        with dashboard.engine.begin() as connection:
            task_id = delay(connection, app.signature("bill", (7,), queue="mail"))
            Inbox("stock").once(connection, "another-event")
        dashboard.open().assert_text("celery:shop/mail")

        relay_for(dashboard.shop.database, dashboard.shop.broker, tasks=app).run(until_empty=True)

    assert {dashboard.open(screen).status for screen in SCREENS} == {200}
    timeline = dashboard.open(f"event?id={task_id}").assert_text("celery:shop/mail")
    assert "no inbox record" not in timeline.text

    overview = dashboard.open("now")
    overview.assert_text("1 finding needs attention", "No relay is running", "1 event in the last hour")
    overview.assert_text("Not checked: whether workers run the tasks that were sent to celery:shop/mail")
