"""Runs etcd servers on loopback, and measures their failover.

The few protobuf fields that this needs are encoded by hand.
"""

import contextlib
import random
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import grpc

from tests.support.ports import own_ports

START_S = 30.0
PUT, RANGE, STATUS = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.Maintenance/Status"
_MEMBER_ADD, _MEMBER_PROMOTE = "/etcdserverpb.Cluster/MemberAdd", "/etcdserverpb.Cluster/MemberPromote"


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

    def __init__(self, program: Path | str, directory: Path, name: str) -> None:
        peer_port, client_port = own_ports(2)
        self.name, self.peer_url, self.data = name, f"http://127.0.0.1:{peer_port}", directory / name
        self.address = f"127.0.0.1:{client_port}"
        """The address for clients."""
        self._command = [str(program)]

    def configure(self, members: list[EtcdServer], settings: Mapping[str, object]) -> None:
        options = {
            "name": self.name,
            "data-dir": self.data,
            "initial-cluster": ",".join(f"{member.name}={member.peer_url}" for member in members),
            "initial-advertise-peer-urls": self.peer_url,
            "listen-peer-urls": self.peer_url,
            "listen-client-urls": f"http://{self.address}",
            "advertise-client-urls": f"http://{self.address}",
            **settings,
        }
        self._command[1:] = (f"--{key}={value}" for key, value in options.items())

    def start(self) -> None:
        with self.data.with_suffix(".log").open("ab") as log:
            self._process = subprocess.Popen(self._command, stderr=log, stdout=log)

    @property
    def pid(self) -> int:
        return self._process.pid

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


@contextlib.contextmanager
def etcd_servers(
    program: Path | str, count: int = 3, settings: Mapping[str, object] | None = None
) -> Iterator[list[EtcdServer]]:
    """Yield running servers, the leader first. `settings` has additional flags, without their dashes."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        servers = [EtcdServer(program, Path(directory), f"e{number}") for number in range(count)]
        for server in servers:
            server.configure(servers, settings or {})
            server.start()
            stack.callback(server.kill)
        yield leader_first(servers)


def add_learner(member: EtcdServer, learner: EtcdServer) -> bytes | None:
    """Return the request that promotes the new learner, or None if the cluster refuses a member for now."""
    is_learner = b"\x10\x01"
    response = _try_call(member, _MEMBER_ADD, field(1, learner.peer_url.encode()) + is_learner)
    if response is None:
        return None
    added = _decode(response)[2]
    assert isinstance(added, bytes)
    return added  # a Member has its id in the same field as a MemberPromoteRequest


def promote(member: EtcdServer, request: bytes) -> bool:
    """Return whether the learner has become a voter. It must have caught up first."""
    return _try_call(member, _MEMBER_PROMOTE, request) is not None


def _try_call(server: EtcdServer, method: str, request: bytes) -> bytes | None:
    with contextlib.suppress(grpc.RpcError), grpc.insecure_channel(server.address) as channel:
        return bytes(channel.unary_unary(method)(request, timeout=START_S))
    return None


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


def failover(program: Path, kills: int) -> Iterator[float]:
    """Yield the seconds from each SIGKILL of the leader to the next acknowledged write.

    Both survivors get a new write every 20 ms, since one that was forwarded to the dead leader hangs.
    """
    with etcd_servers(program) as servers:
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
