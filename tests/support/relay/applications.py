"""The base class of the task applications that tests write by themselves."""

from typing import NoReturn

from pillarbox.brokers.tasks.publisher import TaskApplication


class FakeApplication(TaskApplication):
    def open_redis_client(self, timeout: float) -> NoReturn:
        raise AssertionError("this application has no Redis")
