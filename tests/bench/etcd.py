"""Three etcd servers of Debian's package on loopback, and the same load as `load.py` over etcd's own protocol.

Messages of its gRPC API are written by hand, since only three fields of them are needed.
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

from tests.bench.grpc_calls import call_in_turns
from tests.bench.load import KEYS, VALUE_BYTES
from tests.support.ports import own_ports

START_SECONDS = 30.0
PUT, RANGE, STATUS = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.Maintenance/Status"


def field(number: int, content: bytes) -> bytes:
    """A protobuf field of bytes, up to 16 kB."""
    length = len(content)
    return (
        bytes([number << 3 | 2])
        + (bytes([length]) if length < 128 else bytes([length & 127 | 128, length >> 7]))
        + content
    )


class EtcdServer:
    """One process, which may be killed and started again."""

    def __init__(self, address: str, command: list[str], log: IO[bytes]) -> None:
        self.address = address
        """For clients."""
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
    """The leader first."""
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
    """Wait until one leads: its status names itself as the leader (fields 4 and, in the header, 2)."""
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        for server in servers:
            with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(server.address) as channel:
                status = _numbers(channel.unary_unary(STATUS)(b"", timeout=1))
                header = status.get(1)
                if isinstance(header, bytes) and status.get(4) and status[4] == _numbers(header).get(2):
                    return sorted(servers, key=lambda other: other is not server)
        time.sleep(0.1)
    raise RuntimeError("etcd has elected no leader")


def _numbers(message: bytes) -> dict[int, int | bytes]:
    """The fields of a protobuf message: numbers and bytes."""
    found: dict[int, int | bytes] = {}
    place = 0

    def number() -> int:
        nonlocal place
        value = shift = 0
        while True:
            byte = message[place]
            place += 1
            value |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return value

    while place < len(message):
        key = number()
        value = number()
        if key & 7 == 2:
            found[key >> 3] = message[place : place + value]
            place += value
        else:
            found[key >> 3] = value
    return found


def measure(address: str, clients: int, warm_up: float, seconds: float) -> tuple[int, list[float]]:
    """Writes acknowledged after the warm-up, and the latency of each in seconds. Each client has one request outstanding."""
    rng = random.Random(1)

    def put() -> bytes:
        return field(1, f"bench/{rng.randrange(KEYS)}".encode()) + field(2, rng.randbytes(VALUE_BYTES))

    return call_in_turns(address, PUT, put, clients, warm_up, seconds)


def failover(kills: int) -> Iterator[float]:
    """Seconds from each SIGKILL of the leader to the next acknowledged write. Both others are asked every 20 ms anew, since a write
    that was sent on to the dead leader is not answered in time."""
    with etcd_servers() as servers:
        for number in range(kills):
            leader, *others = leader_first(servers)
            time.sleep(random.uniform(0.5, 1.0))
            yield _until_written(leader, others, b"%d" % number)
            leader.start()
            _wait_for_all(servers)


def _until_written(leader: EtcdServer, others: list[EtcdServer], value: bytes) -> float:
    acknowledged = threading.Event()

    def answered(done: grpc.Future) -> None:
        if done.code() is grpc.StatusCode.OK:
            acknowledged.set()

    with contextlib.ExitStack() as stack:
        channels = [stack.enter_context(grpc.insecure_channel(other.address)) for other in others]
        for channel in channels:
            grpc.channel_ready_future(channel).result(START_SECONDS)
        killed = time.perf_counter()
        leader.kill()
        while not acknowledged.wait(0.02):
            for channel in channels:
                put = channel.unary_unary(PUT).future(field(1, b"key") + field(2, value), timeout=10)
                put.add_done_callback(answered)
        return time.perf_counter() - killed


def _wait_for_all(servers: list[EtcdServer]) -> None:
    """Each knows of a leader (field 4)."""
    for server in servers:
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(server.address) as channel:
                if _numbers(channel.unary_unary(STATUS)(b"", timeout=1)).get(4):
                    break
            time.sleep(0.1)
