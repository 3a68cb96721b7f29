"""The table of faults. Each is the same rule, signal or load for every product."""

import math
import signal
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from tests.bench.faults.network import CLIENTS, Host, dropped, limited, signalled

VICTIM = CLIENTS[0]
"""The client host that has the bad link or the additional load."""


class Target(NamedTuple):
    leader: Host
    follower: Host
    peer_port: int
    client_port: int


class Burst(NamedTuple):
    """Large requests that start at once: PUTs if `uplink` is set, and otherwise GETs."""

    requests: int
    uplink: bool


class Fault(NamedTuple):
    description: str
    inject: Callable[[Target], AbstractContextManager[None]]
    burst: Burst | None = None
    large_values: bool = False
    """Whether `VICTIM` also writes and reads a value of several packets each second."""


def _drop_at_leader(match: str) -> Callable[[Target], AbstractContextManager[None]]:
    return lambda target: dropped(*(f"ip {end} {target.leader.address} {match}" for end in ("saddr", "daddr")))


def _block_client_port(*clients: Host) -> Callable[[Target], AbstractContextManager[None]]:
    return lambda target: dropped(
        *(
            f"ip saddr {host.address} ip daddr {target.leader.address} tcp dport {target.client_port}"
            for host in clients
        )
    )


def _burst(requests: int, mbit: int, *, uplink: bool) -> Fault:
    return Fault(
        f"{requests} {'PUTs' if uplink else 'GETs'} of 500 kB at {mbit} Mbit/s",
        lambda _: limited(VICTIM, f"rate {mbit}mbit burst 256kb latency 20ms", uplink=uplink),
        Burst(requests, uplink),
    )


FAULTS = {
    "killed": Fault("leader killed", lambda target: signalled(target.leader, signal.SIGKILL)),
    "frozen": Fault("leader frozen", lambda target: signalled(target.leader, signal.SIGSTOP)),
    "isolated": Fault("all packets of the leader dropped", _drop_at_leader("")),
    "port-one": Fault("leader's client port blocked for one host", _block_client_port(VICTIM)),
    "port-all": Fault("leader's client port blocked for all hosts", _block_client_port(*CLIENTS)),
    "congested": Fault(
        "leader's uplink at 64 kbit/s",
        lambda target: limited(target.leader, "rate 64kbit burst 16kb latency 400ms", uplink=True),
    ),
    "loss": Fault("30 % loss at the leader", _drop_at_leader("numgen random mod 100 < 30")),
    "mtu": Fault("MTU black hole at the leader", _drop_at_leader("meta length > 1400"), large_values=True),
    "follower": Fault(
        "a follower can't send to its peers' port",
        lambda target: dropped(f"ip saddr {target.follower.address} tcp dport {target.peer_port}"),
    ),
    "upload-100": _burst(128, 100, uplink=True),
    "upload-20": _burst(48, 20, uplink=True),
    "download-100": _burst(128, 100, uplink=False),
    "download-20": _burst(48, 20, uplink=False),
}


def plan_waves(faults: Sequence[str], jobs: int) -> list[list[str]]:
    """Divide faults into waves that run at the same time. Bursts load the CPU and the disk, so they run apart from
    the other faults, and only half as many at once.
    """
    waves = []
    for has_burst, size in ((False, jobs), (True, max(1, jobs // 2))):
        alike = [fault for fault in faults if (FAULTS[fault].burst is not None) == has_burst]
        count = math.ceil(len(alike) / size)
        waves += [alike[first::count] for first in range(count)]
    return waves
