"""The migration from a hand-written outbox and its rollback, while the application keeps writing.

The bridge, the relay and the new consumer are processes that run the guide's own files and commands.
"""

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from services.access import fresh_database
from services.waiting import wait_until
from tests.support.cli.processes import Cli, environment
from tests.support.docs.bridge import load_file, write_guide
from tests.support.docs.code_blocks import blocks
from tests.support.docs.guides import GUIDES, sql_blocks
from tests.support.docs.own_outbox import (
    DEAD_KEY,
    FAILING_KEY,
    PollingJob,
    Shop,
    Stock,
    insert_old_row,
    outbox_event,
    repeating,
)
from tests.support.docs.procedures import Page
from tests.support.docs.workload import Database, Workload, runs_on

INVENTORY = f"""
from pathlib import Path
from sqlalchemy import text

def update_stock(session, key, payload):
    insert = text("INSERT INTO applied (order_id, version) VALUES (:key, :version)")
    session.execute(insert, dict(payload, key=key))
    if key == {FAILING_KEY!r} and not Path("fixed").exists():
        raise ValueError("a bug in the new handler")
"""


class Migration:
    """An operator who reads the guide from top to bottom. Closing one of the exit stacks stops that program."""

    def __init__(self, workload: Workload, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.group = workload.stock.name
        self.page = Page("guides/migrate-from-own-outbox.md", workload)

        self.shop_database = Database(stack.enter_context(fresh_database(workload.outbox.url)))
        self.stock_database = Database(stack.enter_context(fresh_database(workload.outbox.url)))
        stack.callback(self.shop_database.engine.dispose)
        stack.callback(self.stock_database.engine.dispose)
        self.shop_env = {"PILLARBOX_DATABASE": self.shop_database.url, "PILLARBOX_BROKER": workload.broker}
        self.stock_env = {"DATABASE_URL": self.stock_database.url, "BROKER_URL": workload.broker}

        names = {'"orders"': repr(workload.topic), '"stock"': repr(self.group), "'stock'": repr(self.group)}
        write_guide(folder, names)
        (folder / "inventory.py").write_text(INVENTORY)
        self.release_with_bridge = load_file(folder / "shop.py")["record_change"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DATABASE_URL", self.shop_database.url)
            engine = load_file(folder / "database.py")["engine"]
        stack.callback(engine.dispose)

        self.shop = Shop(engine)
        self.job = PollingJob(engine, workload.broker, workload.topic)
        self.stock = Stock(self.stock_database.engine, workload.broker, workload.topic, self.group)
        self.requests = stack.enter_context(ExitStack())
        self.polling = stack.enter_context(ExitStack())
        self.bridge = stack.enter_context(ExitStack())
        self.relay = stack.enter_context(ExitStack())
        self.consumer = stack.enter_context(ExitStack())

    def start_old_system(self) -> None:
        for _ in range(2):
            self.requests.enter_context(repeating(self.shop.serve_request))
        self.polling.enter_context(repeating(self.job.poll))
        self.consumer.enter_context(self.stock.running_old_consumer())

    # Forwards

    def start_relay(self) -> None:
        self.run(self.read_command("init"))
        self.relay_command = self.read_command("relay")
        self.relay.enter_context(self.running(self.relay_command))

    def replace_polling_job(self) -> None:
        self.page.says("Stop the old polling job completely")
        self.polling.close()
        self.shop.change_order(DEAD_KEY, insert_old_row)
        self.shop.change_order(FAILING_KEY, insert_old_row)
        self.shop.wait_for_requests(40)
        self.job.crash_during_a_batch()

        self.page.says("run this loop in one process")
        self.bridge.enter_context(self.running_bridge())

    def switch_application(self) -> None:
        self.page.says("When the bridge has caught up")
        self.assert_applied_once_in_order(except_key=DEAD_KEY)
        self.page.says("replace each insert into the old table with `add_event`")
        self.shop.deploy(self.release_with_bridge)

    def remove_bridge(self) -> None:
        self.shop_database.execute(self.page.read_command("UPDATE outbox_event"))
        count_unsent = self.page.read_command("SELECT COUNT(*)")
        wait_until(lambda: self.shop_database.execute(count_unsent) == [(0,)], what="the unsent rows")

        self.page.says("Stop the bridge, and replace `add_event` with [`outbox.add`]")
        self.bridge.close()
        shop = self.folder / "shop.py"
        shop.write_text(shop.read_text().replace("add_event(", "outbox.add(").replace("add_event", "outbox"))
        self.shop.deploy(load_file(shop)["record_change"])

    def replace_consumer(self) -> None:
        self.run(self.read_command("--app stock:box init"))
        self.page.says("until it has finished all of the old job's messages")
        self.assert_applied_once_in_order()
        self.page.says("Then stop it")
        self.consumer.close()
        self.stock.repeat_last_messages()

        _, script = self.page.read_command("python ").split()
        self.run_python(script, env=self.stock_env)
        self.consumer.enter_context(self.running(self.read_command("--app stock:box consume")))

    def wait_for_held_events(self) -> None:
        held = "SELECT 1 FROM pillarbox_inbox_parked WHERE state = 'HELD'"
        wait_until(lambda: len(self.stock_database.execute(held)) >= 20, what="the failing key's events", interval=0.2)

    # Back

    def restore_consumer(self) -> None:
        self.page.says("Stop the relays")
        self.relay.close()
        self.page.says("and then the Pillarbox consumer")
        self.consumer.close()

        self.page.says("fix the handler")
        (self.folder / "fixed").touch()
        replay = self.read_command("--app stock:box failures replay")
        consume = self.read_command("--app stock:box consume")
        status = self.read_command("--app stock:box status")
        self.page.says("until the consumer's row has only zeros")
        assert not self.has_only_zeros(status, row=self.group)
        self.run([*replay, "--yes"])
        self.run(consume)
        assert self.has_only_zeros(status, row=self.group)
        self.stock.repeat_last_messages()

        self.page.says("copy the processed IDs back")
        (copy_ids,) = sql_blocks("migrate-from-own-outbox")
        self.stock_database.execute(copy_ids.replace("'stock'", repr(self.group)))
        self.run(self.read_command("--app stock:box retire"))

        self.page.says("Start the old consumer and the relays")
        self.consumer.enter_context(self.stock.running_old_consumer())
        self.relay.enter_context(self.running(self.relay_command))

    def restore_bridge(self) -> None:
        self.page.says("If you have dropped the old table, create it again")
        outbox_event.create(self.shop.engine)
        self.page.says("Start the bridge, and deploy the release that calls `add_event`")
        self.bridge.enter_context(self.running_bridge())
        self.shop.deploy(self.release_with_bridge)

    def restore_application(self) -> None:
        self.page.says("Deploy the release that inserts into the old table. Keep the bridge and the relays running")
        self.shop.deploy(insert_old_row)

    def restore_polling_job(self) -> None:
        self.page.says("Stop the bridge")
        self.bridge.close()
        status = self.read_command("status")
        self.page.says("Wait until the `relay` row has only zeros")
        wait_until(lambda: self.has_only_zeros(status, row="relay"), what="an empty outbox")

        self.page.says("Only then start the old polling job")
        self.polling.enter_context(repeating(self.job.poll))

    def remove_pillarbox(self) -> None:
        self.page.says("Stop the relays, and [remove Pillarbox](removing.md)")
        self.relay.close()
        ((_, drop_tables),) = blocks(GUIDES / "removing.md")
        for database in (self.shop_database, self.stock_database):
            self.run_python("-c", drop_tables, env={"PILLARBOX_DATABASE": database.url})

    # Commands and checks

    def read_command(self, start: str) -> list[str]:
        _, *arguments = shlex.split(self.page.read_command(f"pillarbox {start}"))
        return [self.group if argument == "stock" else argument for argument in arguments]

    def choose_env(self, command: list[str]) -> dict[str, str]:
        return self.stock_env if "--app" in command else self.shop_env

    def run(self, command: list[str]) -> None:
        result = Cli(self.folder).run(*command, env=self.choose_env(command))
        assert result.code == 0, result.out + result.err

    def run_python(self, *arguments: str, env: dict[str, str]) -> None:
        subprocess.run([sys.executable, *arguments], cwd=self.folder, env=environment(env), check=True, timeout=60)

    @contextmanager
    def running(self, command: list[str]) -> Iterator[None]:
        with Cli(self.folder).started(*command, env=self.choose_env(command)) as started:
            yield
            started.process.terminate()
            assert started.ended().code == 0, started.err

    @contextmanager
    def running_bridge(self) -> Iterator[None]:
        env = environment({"DATABASE_URL": self.shop_database.url})
        with subprocess.Popen([sys.executable, "run_bridge.py"], cwd=self.folder, env=env) as process:
            try:
                yield
                assert process.poll() is None, "the bridge has crashed"
            finally:
                process.kill()

    def has_only_zeros(self, status: list[str], row: str) -> bool:
        """Read one row of the table that `status` prints."""
        result = Cli(self.folder).run(*status, env=self.choose_env(status))
        counts = re.search(rf"^ {row}(?: on \S+)?((?: +(?:[\d,]+|unknown)){{4}})", result.out, re.M)
        assert counts, result.out + result.err
        return set(counts[1].split()) == {"0"}

    def assert_applied_once_in_order(self, except_key: str | None = None) -> None:
        """Wait for each order's current version, and check all events up to it."""
        versions = {key: last for key, last in self.shop.read_versions().items() if key != except_key}
        self.stock.wait_for_versions(versions)
        assert self.stock.count_faults(versions) == {}


@pytest.mark.timeout(600)
@runs_on("mysql+kafka")
def test_a_migration_and_its_rollback_apply_each_event_once_in_order(workload: Workload, tmp_path: Path) -> None:
    with ExitStack() as stack:
        migration = Migration(workload, tmp_path, stack)
        migration.start_old_system()

        migration.start_relay()
        migration.replace_polling_job()
        migration.switch_application()
        migration.remove_bridge()
        outbox_event.drop(migration.shop.engine)
        migration.replace_consumer()
        migration.wait_for_held_events()
        migration.assert_applied_once_in_order(except_key=FAILING_KEY)

        migration.restore_consumer()
        migration.assert_applied_once_in_order()
        migration.restore_bridge()
        migration.restore_application()
        migration.restore_polling_job()
        migration.remove_pillarbox()

        migration.shop.wait_for_requests(20)
        migration.requests.close()
        migration.assert_applied_once_in_order()
