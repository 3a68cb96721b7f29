"""Three server hosts and three client hosts, as network namespaces on one bridge.

The calling process moves into a new network namespace, which holds the bridge, and into a new mount namespace, which
holds the hosts' names. So no packet can leave, other networks can use the same addresses, and the kernel removes
everything once the processes have exited, even after a SIGKILL.
"""

import contextlib
import ctypes
import json
import os
import re
import signal
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support.waiting import wait_for

_CLONE_NEWNS, _CLONE_NEWNET = 0x20000, 0x40000000
_NAMES = Path("/run/netns")
_BRIDGE_ADDRESS, _CLIENT_SUBNET = "10.0.0.254", "10.0.0.16/28"
_ONE_SEGMENT = ("gso_max_segs", "1")
"""Without this, a rule would see up to 64 kB as one packet."""


class Host(NamedTuple):
    name: str
    address: str

    @property
    def namespace(self) -> str:
        return f"faults-{os.getpid()}-{self.name}"

    @property
    def prefix(self) -> list[str]:
        """The prefix for a command that runs on this host."""
        return ["ip", "netns", "exec", self.namespace]


SERVERS = tuple(Host(f"s{number}", f"10.0.0.{number}") for number in (1, 2, 3))
CLIENTS = tuple(Host(f"h{number}", f"10.0.0.{16 + number}") for number in (1, 2, 3))
HOSTS = (*SERVERS, *CLIENTS)


def _run(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout


@contextlib.contextmanager
def isolated_network() -> Iterator[None]:
    """Create the hosts, and finally kill their processes. The caller must have one thread, and stays isolated."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS | _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "can't create namespaces")
    _run("mount", "--make-rslave", "/")
    _NAMES.mkdir(exist_ok=True)
    _run("mount", "-t", "tmpfs", "netns", str(_NAMES))
    _run("ip", "link", "add", "name", "switch", "up", "type", "bridge")
    _run("ip", "address", "add", f"{_BRIDGE_ADDRESS}/24", "dev", "switch")
    for host in HOSTS:
        _run("ip", "netns", "add", host.namespace)
        peer = ("peer", "name", "eth0", *_ONE_SEGMENT, "netns", host.namespace)
        _run("ip", "link", "add", "name", host.name, *_ONE_SEGMENT, "master", "switch", "up", "type", "veth", *peer)
        _run("ip", "-n", host.namespace, "address", "add", f"{host.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            _run("ip", "-n", host.namespace, "link", "set", device, "up")
    try:
        yield
    finally:
        wait_for(lambda: not send_signal(HOSTS, signal.SIGKILL), "the hosts' processes to exit")


def send_signal(hosts: Iterable[Host], number: signal.Signals) -> int:
    """Send a signal to all processes of these hosts, and return their number."""
    pids = [int(pid) for host in hosts for pid in _run("ip", "netns", "pids", host.namespace).split()]
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
    return len(pids)


@contextlib.contextmanager
def signalled(host: Host, number: signal.Signals) -> Iterator[None]:
    """Kill or stop the host's processes. Stopped ones continue afterwards."""
    send_signal([host], number)
    yield
    send_signal([host], signal.SIGCONT)


@contextlib.contextmanager
def dropped(*matches: str, verdict: str = "drop") -> Iterator[None]:
    """Drop the packets that one of these nftables expressions matches.

    The receiver drops them, because a rule at the sender would report an error to its socket.
    """
    chain = "add table ip fault; add chain ip fault incoming { type filter hook input priority 0; }"
    rules = [f"add rule ip fault incoming iifname eth0 {match} {verdict}" for match in matches]
    for host in HOSTS:
        _run(*host.prefix, "nft", "; ".join([chain, *rules]))
    yield
    for host in HOSTS:
        _run(*host.prefix, "nft", "delete table ip fault")


@contextlib.contextmanager
def limited(host: Host, bucket: str, *, uplink: bool) -> Iterator[None]:
    """Limit one direction of a host's link, with these parameters of tc's token bucket filter."""
    qdisc, device = (("tc", "-n", host.namespace, "qdisc"), "eth0") if uplink else (("tc", "qdisc"), host.name)
    _run(*qdisc, "add", "dev", device, "root", "tbf", *bucket.split())
    yield
    _run(*qdisc, "delete", "dev", device, "root")


def link_bytes(host: Host, *, uplink: bool) -> int:
    """Return the bytes that a host has sent, or received."""
    (link,) = json.loads(_run("ip", "-n", host.namespace, "-json", "-stats", "link", "show", "eth0"))
    return link["stats64"]["tx" if uplink else "rx"]["bytes"]


def bytes_from_clients(server: Host) -> int:
    """Return the bytes that a server has received on its open TCP connections with client hosts."""
    connections = _run(*server.prefix, "ss", "--tcp", "--info", "--numeric", "dst", _CLIENT_SUBNET)
    return sum(map(int, re.findall(r"bytes_received:(\d+)", connections)))
