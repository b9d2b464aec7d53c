"""What is special about awaited effects. `test_doubt.py` checks their states."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy.ext.asyncio import AsyncEngine

from pillarbox.effects import Effects
from pillarbox.errors import ConfigError, EffectInDoubtError, EffectNotDoneError, EffectRefusedError
from tests.support.outbox.shop import on_drivers, unique_order_name

pytestmark = on_drivers("sqlite-aiosqlite", "postgres-asyncpg", "mysql-asyncmy", fixture="async_engine")
WAIT = 30.0


async def must_not_run(_key: str) -> None:
    pytest.fail("the provider was called")


def test_no_thread_waits_during_a_call_and_no_record_blocks_the_loop(async_engine: AsyncEngine) -> None:
    def get_engine() -> AsyncEngine:
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()
        return async_engine

    effects, barrier = Effects("billing", get_engine), asyncio.Barrier(5)

    async def charge(_key: str) -> str:
        await barrier.wait()
        return await asyncio.to_thread(str, "paid")  # An HTTP client resolves host names in the same pool.

    async def pay_all() -> list[str]:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        async with asyncio.timeout(WAIT):
            return await asyncio.gather(*(effects.call_async(unique_order_name(), "charge", charge) for _ in range(5)))

    assert asyncio.run(pay_all()) == ["paid"] * 5


def test_a_cancellation_during_the_call_leaves_the_effect_in_doubt(async_engine: AsyncEngine) -> None:
    effects, event = Effects("billing", async_engine), unique_order_name()

    async def charge(_key: str) -> None:
        (caller,) = asyncio.all_tasks()
        caller.cancel()
        await asyncio.Event().wait()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(effects.call_async(event, "charge", charge))
    with pytest.raises(EffectInDoubtError, match="interrupted"):
        asyncio.run(effects.call_async(event, "charge", must_not_run))


def test_an_aborted_saga_finishes_its_undoing_and_starts_no_step_in_the_next_delivery(
    async_engine: AsyncEngine,
) -> None:
    effects = Effects("billing", async_engine)
    event = unique_order_name()
    refunds: list[str] = []

    async def charge(_key: str) -> str:
        return "receipt"

    async def deliver(attempt: int) -> None:
        async def refund(_key: str, receipt: str) -> None:
            if attempt == 1:
                raise EffectNotDoneError("the bank is unavailable")
            refunds.append(receipt)

        async with effects.steps(event) as steps:
            await steps.call_async("charge", charge, undo=refund)
            if attempt == 1:
                raise EffectRefusedError("sold out")
            await steps.call_async("ship", must_not_run)

    with pytest.raises(EffectNotDoneError):
        asyncio.run(deliver(attempt=1))
    with pytest.raises(EffectRefusedError, match="sold out"):
        asyncio.run(deliver(attempt=2))

    assert refunds == ["receipt"]


def test_an_async_step_needs_a_block_that_can_await_its_undo(async_engine: AsyncEngine) -> None:
    with pytest.raises(ConfigError, match="async with"), Effects("billing", async_engine).steps("e-1") as steps:
        asyncio.run(steps.call_async("charge", must_not_run))
