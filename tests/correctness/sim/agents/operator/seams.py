"""Everything that the simulation replaces in the product: sockets, threads, clocks, randomness and the
hosts' interfaces, names and ids. Nothing here decides anything about membership."""

import contextlib
import os
import random
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import zmq
from zmq.utils import z85

from coordd.access import host_proofs
from coordd.raft.core import Raft
from coordd.resolver import host_address
from coordd.server import daemon as product
from coordd.server import listeners
from coordd.server.runtime.tasks import Budget
from coordd.transport.clients import Connection
from coordd_cli.core import connect
from tests.correctness.sim.agents.connections import VirtualConnector
from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.agents.operator import daemon
from tests.correctness.sim.agents.operator.coordctl import OPERATOR_HOST, BlockingClient
from tests.correctness.sim.agents.operator.daemon import ServerProcess
from tests.correctness.sim.agents.switch import Switch

TICK_S = 0.25
"""The interval of a server's periodic work, which is most of an idle server's CPU time."""


class _Inert:
    """Replaces what manages the memory of the whole process."""

    def __init__(self, *arguments: object, **options: object) -> None:
        pass

    start = step = tick = __init__


@dataclass(eq=False)
class Machine:
    """What the operating system tells an agent about its host."""

    hostname: str
    machine_id: str
    boot_id: str


@contextlib.contextmanager
def virtual_machines(current: Callable[[], Machine | None], wall_offset_s: Callable[[], int]) -> Iterator[None]:
    """Give each agent its own machine, and add an offset to all wall clocks. Use this inside `virtual_system`."""
    other, wall, wall_ns = Machine("operator", "", ""), time.time, time.time_ns

    def read_id(path: Path, limit: object) -> bytes:
        machine = current() or other
        return (machine.boot_id if path == host_proofs.BOOT_ID else machine.machine_id).encode()

    with (
        mock.patch.multiple(socket, gethostname=lambda: (current() or other).hostname),
        mock.patch.object(host_proofs, "read_file", read_id),
        mock.patch.multiple(
            time, time=lambda: wall() + wall_offset_s(), time_ns=lambda: wall_ns() + wall_offset_s() * 10**9
        ),
    ):
        yield


def _own_ip() -> str:
    return ServerProcess.current.ip if ServerProcess.current else OPERATOR_HOST


def _key_pair() -> tuple[bytes, bytes]:
    secret = z85.encode(os.urandom(32))
    return zmq.curve_public(secret), secret


@contextlib.contextmanager
def virtual_platform(loop: VirtualLoop, switch: Switch) -> Iterator[None]:
    """Put servers and `coordctl` on `switch`. Use this inside `virtual_system`."""

    def to_server(*arguments: Any) -> Connection:
        return VirtualConnector(switch, _own_ip(), loop).to_server(*arguments)

    def sleep(seconds: float) -> None:
        assert ServerProcess.current is None, "a server blocks its loop"
        loop.schedule.run(loop.schedule.now + seconds)

    patches = (
        mock.patch.multiple(
            listeners,
            Gate=daemon.Gate,
            PeerSockets=daemon.PeerSockets,
            ClientSocket=SimpleNamespace(
                on_network=lambda _, pair, address, *rest: daemon.ClientSocket(pair, address, wakes=True)
            ),
            JoinSocket=SimpleNamespace(
                open=lambda _, pair, address, *rest: daemon.ClientSocket(pair, address, wakes=False)
            ),
        ),
        mock.patch.multiple(
            product,
            Poller=daemon.Poller,
            Wakeup=daemon.Wakeup,
            WorkerThread=daemon.Worker,
            LogWriter=daemon.Writer,
            GarbageCollector=_Inert,
            HeapTrimmer=_Inert,
            ResourceUsage=partial(SimpleNamespace, metrics=dict),
            Budget=lambda **timing: Budget(),
            Raft=lambda settings, rng: Raft(settings, random.Random(os.urandom(16))),
            clock=loop.time,
        ),
        mock.patch("coordd.server.loop._TICK_S", TICK_S),
        mock.patch.multiple(
            host_address,
            _addresses_by_interface=lambda: {"eth0": [_own_ip()]},
            _default_interfaces=lambda: ["eth0"],
            find_host_address=_own_ip,
            is_assigned=lambda host: True,
        ),
        mock.patch.multiple(time, sleep=sleep, perf_counter=loop.time),
        mock.patch.object(Connection, "to_server", to_server),
        mock.patch.object(connect, "_zeromq_client", partial(BlockingClient, loop)),
        mock.patch.object(zmq, "curve_keypair", _key_pair),
        mock.patch.object(zmq.Context, "socket", side_effect=AssertionError("the product opens a real socket")),
    )
    with contextlib.ExitStack() as stack:
        for patch in patches:
            stack.enter_context(patch)
        yield
