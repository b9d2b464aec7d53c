"""When a process adds workers for handlers in a transaction, and when it removes them."""

import pytest
from sqlalchemy import create_engine

from pillarbox.core.consumer.scheduling.worker_growth import SERVER_RETRY_SECONDS, SHRINK_SECONDS, WorkerGrowth
from pillarbox.core.consumer.scheduling.worker_limits import choose_limits


class Process:
    def __init__(self) -> None:
        self.growth = WorkerGrowth(5)
        self.now = self.cpu_seconds = 0.0
        self.questions = 0

    def run(self, seconds: float, *, keys: int = 100, cpu_share: float = 0.1, spare: int = 100) -> list[int]:
        """Keep up to ``keys`` workers busy, and return the sizes that the limit has had."""

        def count_spare() -> int:
            self.questions += 1
            return max(0, spare - self.growth.extra_workers)

        sizes = [self.growth.size]
        for _ in range(round(seconds * 10)):
            self.growth.record_busy(min(keys, self.growth.size), self.now)
            self.now += 0.1
            self.cpu_seconds += 0.1 * cpu_share
            self.growth.update(self.now, self.cpu_seconds, count_spare)
            sizes.append(self.growth.size)

        return list(dict.fromkeys(sizes))


def test_workers_that_mostly_wait_grow_in_steps_to_15() -> None:
    assert Process().run(60) == [5, 10, 15]


@pytest.mark.parametrize(("keys", "cpu_share"), [(100, 0.9), (4, 0.1)], ids=["busy core", "free worker"])
def test_a_process_that_would_gain_nothing_neither_grows_nor_asks_the_server(keys: int, cpu_share: float) -> None:
    process = Process()
    assert process.run(60, keys=keys, cpu_share=cpu_share) == [5]
    assert process.questions == 0


def test_pauses_between_backlogs_do_not_count_as_waiting() -> None:
    process = Process()
    for _ in range(10):
        assert process.run(0.5, cpu_share=0.9) == [5]
        assert process.run(0.5, keys=0, cpu_share=0) == [5]


def test_growth_stops_at_the_spare_connections_and_then_rarely_asks_again() -> None:
    process = Process()
    assert process.run(60, spare=7) == [5, 10, 12]
    assert process.questions <= 3 + 60 / SERVER_RETRY_SECONDS


def test_workers_that_are_no_longer_needed_are_removed() -> None:
    process = Process()
    process.run(5)
    assert process.run(3 * SHRINK_SECONDS, keys=8, spare=0) == [15, 8]
    assert process.run(3 * SHRINK_SECONDS, keys=0) == [8, 5]


@pytest.mark.parametrize(
    ("url", "workers", "is_embedded", "description"),
    [
        ("postgresql+psycopg://db/growth", None, False, "5 shared (growing to 15)"),
        ("postgresql+psycopg://db/growth", None, True, "5 shared"),
        ("postgresql+psycopg://db/growth", 5, False, "5"),
        ("sqlite://", None, False, "1 shared"),
    ],
)
def test_only_a_separate_process_without_a_setting_can_grow(
    url: str, workers: int | None, is_embedded: bool, description: str
) -> None:
    assert (
        choose_limits(workers, create_engine(url), all_atomic=True, is_embedded=is_embedded).describe() == description
    )
