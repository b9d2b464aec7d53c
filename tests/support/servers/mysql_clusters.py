"""Two-node clusters in which both nodes accept writes: Galera on MariaDB, and Group Replication on MySQL."""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pymysql
from sqlalchemy import make_url

from pillarbox_lab.ports import free_port
from services import apt
from services.layout import Layout, user_for
from services.mysql import mariadb, mysql
from services.mysql_builds import Binaries, DebianBuild
from services.own_mysql import OwnMySQL, get_reset_statement, own_mysql
from services.waiting import wait_until

# Galera's state snapshot transfer as a local copy, which needs neither rsync nor the client programs.
_STATE_TRANSFER = r"""#!/bin/bash
wait_for() { for _ in {1..600}; do [ -s "$1" ] && return; sleep 0.1; done; exit 1; }
shared=$(dirname "$0")
[[ $* =~ --datadir\ ([^ ]+) ]] && cd "${BASH_REMATCH[1]}" || exit 1
if [[ $* == *donor* ]]; then
    echo "flush tables"
    wait_for tables_flushed
    shopt -s nullglob
    cp -a ib* undo* mysql "$(cat "$shared/joiner")"
    mv tables_flushed "$shared/position"
    printf 'continue\ndone %s\n' "$(cat "$shared/position")"
else
    pwd > "$shared/joiner"
    echo "ready 127.0.0.1:1"
    wait_for "$shared/position"
    cat "$shared/position"
fi
"""


@dataclass(frozen=True, slots=True)
class _BuildWithPath(DebianBuild):
    path: str = ""

    def fetch(self, layout: Layout) -> Binaries:
        return replace(DebianBuild.fetch(self, layout), environment={"PATH": self.path})


@contextmanager
def galera(*more_options: str) -> Iterator[list[OwnMySQL]]:
    """Start a Galera cluster with extra command-line options, and yield its nodes."""
    provider = next(apt.unpack(Layout.of_checkout(), ["galera-4"], "galera").glob("usr/lib/libgalera_smm.so"))
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    with ExitStack() as stack:
        script = Path(stack.enter_context(TemporaryDirectory()), "wsrep_sst_copy")
        script.write_text(_STATE_TRANSFER)
        script.chmod(0o755)
        if (owner := user_for("nobody")) is not None:
            shutil.chown(script.parent, owner)
        plain = mariadb(Layout.of_checkout()).build
        assert isinstance(plain, DebianBuild)
        build = _BuildWithPath(plain.suite, plain.package, path=f"{script.parent}:{os.defpath}")
        nodes = []
        for address, peer in zip(addresses, ("", addresses[0]), strict=True):
            listen = f"gmcast.listen_addr=tcp://{address};ist.recv_addr=127.0.0.1:{free_port()}"
            options = (
                "--wsrep-on",
                f"--wsrep-provider={provider}",
                f"--wsrep-provider-options={listen};gcache.size=16M",
                f"--wsrep-cluster-address=gcomm://{peer}",
                f"--wsrep-node-address={address}",
                "--wsrep-sst-method=copy",
                "--innodb-autoinc-lock-mode=2",
                "--innodb-log-file-size=16M",
            )
            node = own_mysql(*options, *more_options, kind=lambda layout: replace(mariadb(layout), build=build))
            nodes.append(stack.enter_context(node))
            _wait_for(nodes[-1], "SHOW STATUS LIKE 'wsrep_local_state_comment'", ["Synced"])
        yield nodes


@contextmanager
def group_replication() -> Iterator[list[OwnMySQL]]:
    """Start a group in multi-primary mode, and yield its members."""
    plugins = mysql(Layout.of_checkout()).build.fetch(Layout.of_checkout()).plugins
    addresses, name = [f"127.0.0.1:{free_port()}" for _ in range(2)], uuid.uuid4()
    with ExitStack() as stack:
        nodes = []
        for number, address in enumerate(addresses, 1):
            options = (
                f"--server-id={number}",
                "--report-host=127.0.0.1",
                "--performance-schema=ON",
                f"--plugin-dir={plugins}",
                "--plugin-load-add=group_replication.so",
                f"--group-replication-group-name={name}",
                f"--group-replication-local-address={address}",
                f"--group-replication-group-seeds={addresses[0]}",
                "--group-replication-communication-stack=XCOM",
                "--group-replication-start-on-boot=OFF",
                "--group-replication-single-primary-mode=OFF",
                "--group-replication-enforce-update-everywhere-checks=ON",
                "--group-replication-recovery-get-public-key=ON",
            )
            nodes.append(stack.enter_context(own_mysql(*options)))
            nodes[-1].execute(
                get_reset_statement(),  # A member must not have transactions that the group lacks.
                f"SET GLOBAL group_replication_bootstrap_group = {number == 1}",
                "START GROUP_REPLICATION USER='pillarbox', PASSWORD='pillarbox'",
            )
            states = "SELECT member_state FROM performance_schema.replication_group_members"
            _wait_for(nodes[-1], states, ["ONLINE"] * number)
        yield nodes


def _wait_for(node: OwnMySQL, query: str, last_column: list[str]) -> None:
    # SQLAlchemy cannot connect yet, because a node rejects most statements until it has joined.
    url = make_url(node.url)
    with pymysql.connect(host=url.host, port=url.port or 0, user=url.username, password=url.password or "") as client:
        cursor = client.cursor()
        wait_until(lambda: cursor.execute(query) and [row[-1] for row in cursor] == last_column, what=query)
