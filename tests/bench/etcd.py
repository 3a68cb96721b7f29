"""Runs three etcd servers on loopback, and measures their failover.

The few protobuf fields that this needs are encoded by hand.
"""

import contextlib
import random
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import grpc

from tests.support.ports import own_ports

START_S = 30.0
PUT, RANGE, STATUS = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.Maintenance/Status"


def field(number: int, content: bytes) -> bytes:
    """Encode a protobuf bytes field of up to 16 kB."""
    length = len(content)
    return (
        bytes([number << 3 | 2])
        + (bytes([length]) if length < 128 else bytes([length & 127 | 128, length >> 7]))
        + content
    )


class EtcdServer:
    """An etcd process that can be killed and restarted."""

    def __init__(self, address: str, command: list[str], log: IO[bytes]) -> None:
        self.address = address
        """The address for clients."""
        self._command = command
        self._log = log
        self.start()

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, stderr=self._log, stdout=self._log)

    @property
    def pid(self) -> int:
        return self._process.pid

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


@contextlib.contextmanager
def etcd_servers(program: Path | str = "etcd") -> Iterator[list[EtcdServer]]:
    """Yield three running servers, the leader first."""
    ports = own_ports(6)
    members = [(f"e{n}", f"http://127.0.0.1:{ports[n]}", f"127.0.0.1:{ports[n + 3]}") for n in range(3)]
    cluster = ",".join(f"{name}={peer}" for name, peer, _ in members)
    servers: list[EtcdServer] = []
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        for name, peer, client in members:
            options = {
                "name": name,
                "data-dir": f"{directory}/{name}",
                "initial-cluster": cluster,
                "initial-advertise-peer-urls": peer,
                "listen-peer-urls": peer,
                "listen-client-urls": f"http://{client}",
                "advertise-client-urls": f"http://{client}",
            }
            log = stack.enter_context((Path(directory) / f"{name}.log").open("wb"))
            command = [str(program), *(f"--{key}={value}" for key, value in options.items())]
            servers.append(EtcdServer(client, command, log))
            stack.callback(servers[-1].kill)
        yield leader_first(servers)


def leader_first(servers: list[EtcdServer]) -> list[EtcdServer]:
    """Wait until a server's status has its own id as the leader (fields 4 and 1.2), and sort that server first."""
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        for server in servers:
            with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(server.address) as channel:
                status = _decode(channel.unary_unary(STATUS)(b"", timeout=1))
                header = status.get(1)
                if isinstance(header, bytes) and status.get(4) and status[4] == _decode(header).get(2):
                    return sorted(servers, key=lambda other: other is not server)
        time.sleep(0.1)
    raise RuntimeError("etcd has elected no leader")


def _decode(message: bytes) -> dict[int, int | bytes]:
    """Decode the varint and bytes fields of a protobuf message."""
    fields: dict[int, int | bytes] = {}
    offset = 0

    def number() -> int:
        nonlocal offset
        value = shift = 0
        while True:
            byte = message[offset]
            offset += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while offset < len(message):
        key = number()
        value = number()
        if key & 7 == 2:
            fields[key >> 3] = message[offset : offset + value]
            offset += value
        else:
            fields[key >> 3] = value
    return fields


def failover(kills: int) -> Iterator[float]:
    """Yield the seconds from each SIGKILL of the leader to the next acknowledged write.

    Both survivors get a new write every 20 ms, since one that was forwarded to the dead leader hangs.
    """
    with etcd_servers() as servers:
        for number in range(kills):
            leader, *others = leader_first(servers)
            time.sleep(random.uniform(0.5, 1.0))
            yield _until_written(leader, others, b"%d" % number)
            leader.start()
            _wait_for_all(servers)


def _until_written(leader: EtcdServer, others: list[EtcdServer], value: bytes) -> float:
    acknowledged = threading.Event()

    def on_done(done: grpc.Future) -> None:
        if done.code() is grpc.StatusCode.OK:
            acknowledged.set()

    with contextlib.ExitStack() as stack:
        channels = [stack.enter_context(grpc.insecure_channel(other.address)) for other in others]
        for channel in channels:
            grpc.channel_ready_future(channel).result(START_S)
        killed = time.perf_counter()
        leader.kill()
        while not acknowledged.wait(0.02):
            for channel in channels:
                put = channel.unary_unary(PUT).future(field(1, b"key") + field(2, value), timeout=10)
                put.add_done_callback(on_done)
        return time.perf_counter() - killed


def _wait_for_all(servers: list[EtcdServer]) -> None:
    """Wait until every server knows a leader (field 4 of its status)."""
    for server in servers:
        deadline = time.monotonic() + START_S
        while time.monotonic() < deadline:
            with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(server.address) as channel:
                if _decode(channel.unary_unary(STATUS)(b"", timeout=1)).get(4):
                    break
            time.sleep(0.1)
