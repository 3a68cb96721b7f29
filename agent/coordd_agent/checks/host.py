"""Checks of this host: its disks, load, memory, processes and open ports."""

import os
from collections import Counter
from pathlib import Path

import psutil

from coordd.messages.check import CheckSpec
from coordd.processes.cgroup import memory as memory_usage
from coordd.processes.file_access import exists
from coordd.services.check_kinds import limits_of, split_port
from coordd_agent.checks.network import Network
from coordd_agent.checks.schedule import Outcome

TABLES = Path("/proc/net")
_LISTENING = {"tcp": "0A", "udp": "07"}
"""The state of a listening socket in the kernel's tables."""
_KERNEL_NAME_BYTES = 15
"""The kernel truncates the name of a process to this length."""


def apply_thresholds(spec: CheckSpec, percent: float, text: str) -> Outcome:
    """Compare a measured percentage with the check's warning and critical thresholds."""
    warning_above, critical_above = limits_of(spec)
    if percent > critical_above:
        return Outcome("critical", f"{text}, more than {critical_above:g} %")
    if percent > warning_above:
        return Outcome("warning", f"{text}, more than {warning_above:g} %")
    return Outcome("passing", text)


async def disk(spec: CheckSpec, network: Network) -> Outcome:
    """Check the usage of the file system that contains this path. Space reserved for root counts as
    used."""
    usage = await network.threads.call(psutil.disk_usage, spec.disk)
    return apply_thresholds(
        spec, usage.percent, f"{spec.disk}: {usage.percent:g} % used, {usage.free / 2**30:.1f} GiB free"
    )


async def load(spec: CheckSpec, network: Network) -> Outcome:
    """Check the five-minute load average per CPU. The average is the host's, even in a container,
    so a container's CPU quota does not apply."""
    average, available = psutil.getloadavg()[1], psutil.cpu_count() or 1
    return apply_thresholds(spec, 100 * average / available, f"load: {average:.2f} on {available:g} CPUs")


async def memory(spec: CheckSpec, network: Network) -> Outcome:
    """Check the memory usage of the host, or of the agent's container."""
    percent = memory_usage().percent
    return apply_thresholds(spec, percent, f"memory: {percent:g} % used")


async def process(spec: CheckSpec, network: Network) -> Outcome:
    count = (await network.threads.call(_process_names))[spec.process]
    return Outcome("passing" if count else "critical", f"{count} processes are named {spec.process}")


def _process_names() -> Counter[str]:
    """Count running processes by name, excluding zombies."""
    return Counter(name for item in psutil.process_iter(["name"]) if _is_running(item) for name in _names_of(item))


def _names_of(item: psutil.Process) -> set[str]:
    """Return the name of a process, and also the full name of a script whose name is truncated.
    psutil only restores the full name of a binary."""
    name = item.info["name"] or ""
    if len(os.fsencode(name)) != _KERNEL_NAME_BYTES:
        return {name}
    try:
        paths = item.cmdline()[1:3]  # the script follows its interpreter and at most one option
    except psutil.Error:
        return {name}
    return {name, *[full for full in map(os.path.basename, paths) if full.startswith(name)][:1]}


def _is_running(item: psutil.Process) -> bool:
    try:  # the status is that of the main thread, which may exit first
        return item.status() != psutil.STATUS_ZOMBIE or item.num_threads() > 1
    except psutil.Error as error:
        return isinstance(error, psutil.AccessDenied)


async def listener(spec: CheckSpec, network: Network) -> Outcome:
    """Check that the port has a listener, without making a connection that the service would
    notice."""
    port, protocol = split_port(spec.listener)
    is_open = port in await network.threads.call(_open_ports, protocol)
    text = f"port {port}/{protocol}: {'open' if is_open else 'nothing listens'}"
    return Outcome("passing" if is_open else "critical", text)


def _open_ports(protocol: str) -> set[int]:
    # psutil would also scan every process's open files to find the port's owner.
    ports = set()
    for name in (protocol, protocol + "6"):
        path = TABLES / name
        if exists(path):  # there is no table for IPv6 if the host does not support it
            rows = [line.split() for line in path.read_text().splitlines()[1:]]
            ports |= {int(row[1].rpartition(":")[2], 16) for row in rows if row[3] == _LISTENING[protocol]}
    return ports
