"""Clients without a token can't exhaust a server's memory, and other clients don't notice them."""

import re
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import pytest
import zmq

from coordd.transport.clients import Connection, close_context, open_context
from coordd.transport.security import generate
from tests.support.agents import run_coordctl
from tests.support.cluster import ServerCluster, wait_for_log
from tests.support.waiting import wait_for

MIB = 1 << 20
CAP_BYTES = 1024 * MIB
"""The kernel refuses the server more memory than this, beyond what it has at the start."""


def memory(pid: int, field: str) -> int:
    (kib,) = re.findall(rf"{field}:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(kib) * 1024


@pytest.mark.parametrize("offenders", [1, 16])
def test_endless_messages_are_cut_off_below_a_memory_cap(tmp_path: Path, offenders: int) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster, ExitStack() as stack:
        cluster.bootstrap()
        run_coordctl(cluster, "acl", "bootstrap", "--out", str(tmp_path / "token"))
        (server,) = cluster.servers
        pid = server.process.pid
        psutil.Process(pid).rlimit(psutil.RLIMIT_DATA, (memory(pid, "VmData") + CAP_BYTES,) * 2)
        client = stack.enter_context(cluster.client(token=(tmp_path / "token").read_text().strip()))
        client.kv_put("key", "before")
        context = open_context()
        stack.callback(close_context, context)
        bystander, *senders = connections = [
            stack.enter_context(
                closing(Connection.to_server(context, server.client_address, server.keys.public, generate()))
            )
            for _ in range(1 + offenders)
        ]
        wait_for(lambda: all(connection.up for connection in connections), "the connections")
        before = memory(pid, "VmRSS")

        for sender in senders:
            sender._dealer.send_multipart([zmq.Frame(bytes(MIB))] * 2048, copy=False)

        def all_are_disconnected() -> bool:
            client.kv_put("key", "meanwhile")
            return not any(sender.up for sender in senders)

        wait_for(all_are_disconnected, "the server to disconnect the senders")
        assert memory(pid, "VmHWM") - before < CAP_BYTES * 3 // 4
        assert bystander.up
        wait_for_log(server, "connection closed at a limit")
