"""One fault on a new cluster. A trial needs a process of its own, because it changes that process's namespaces."""

import contextlib
import math
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from coordd.processes.children import Daemon
from tests.bench.faults import network, results, stores
from tests.bench.faults.faults import FAULTS, VICTIM, Target
from tests.bench.faults.network import CLIENTS, SERVERS, Host
from tests.bench.faults.products import PRODUCTS, Product, ProductWithAgents, python_path
from tests.bench.faults.results import Events, Result
from tests.bench.faults.workload import FAILING, HEALTHY, lock_name, session_key
from tests.support.waiting import TIMEOUT_S, wait_for

ROOT = Path(__file__).resolve().parents[3]
_WARM_UP_S, _RECOVERY_S, _SETTLE_S = 3.0, 30.0, 90.0


class Trial(NamedTuple):
    product: str
    fault: str
    seconds: float
    source: Path


def run(trial: Trial, directory: Path, synchronize: Callable[[], None], delay_s: float) -> Result:
    """`synchronize` waits for the other trials, so that their startup disturbs no lock. The fault starts `delay_s` later."""
    with network.isolated_network():
        product = PRODUCTS[trial.product](directory, trial.source)
        product.start()
        if (burst := FAULTS[trial.fault].burst) and not burst.uplink:
            filler = _start_client("fill", trial, CLIENTS[-1], directory)
            if filler.process.wait(3 * TIMEOUT_S):
                filler.check_alive()
        synchronize()
        load = _Load(trial, product)
        synchronize()
        _wait_for_configured_timeout(trial, product)
        synchronize()
        time.sleep(delay_s)
        result = _measure(trial, product, load)
        if trial.source == ROOT:  # an earlier commit is only measured
            _check_that_problems_end(product)
        return result


def _wait_for_configured_timeout(trial: Trial, product: Product) -> None:
    """Wait until the start of all these processes no longer affects the election timeout. A slow disk may raise it
    permanently, so the trial runs in any case."""
    try:
        wait_for(product.has_configured_timeout, timeout_s=_SETTLE_S)
    except AssertionError:
        print(f"{trial.product} {trial.fault}: the election timeout is above its setting", file=sys.stderr)


def _check_that_problems_end(product: Product) -> None:
    try:
        wait_for(lambda: not product.reported_problems(), timeout_s=_RECOVERY_S)
    except AssertionError:
        raise RuntimeError(f"agents still report problems after the fault: {product.reported_problems()}") from None


def _start_client(action: str, trial: Trial, host: Host, directory: Path) -> Daemon:
    arguments = [action, trial.product, trial.fault, host.name, str(trial.seconds)]
    command = [*host.prefix, sys.executable, "-m", "tests.bench.faults.client", *arguments]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), python_path(ROOT)])}
    log = directory / f"{host.name}-{action}.log"
    return Daemon.start(log.stem, command, log, environment)


class _Load:
    """The client and the lock command of each client host."""

    def __init__(self, trial: Trial, product: Product) -> None:
        self._product = product
        self.has_agents = isinstance(product, ProductWithAgents)
        self.clients = {host: _start_client("run", trial, host, product.directory) for host in CLIENTS}
        self._locks = {host: product.start_lock(host) for host in CLIENTS}
        for client in self.clients.values():
            client.wait_ready(TIMEOUT_S)
        wait_for(self.is_healthy, "all locks, writes and instances")

    def events(self) -> dict[str, Events]:
        """Return the events of each host, by its address. Raises: ProcessError if a client has exited."""
        for client in self.clients.values():
            client.check_alive()
        return {host.address: list(client.events()) for host, client in self.clients.items()}

    def is_healthy(self) -> bool:
        """Raises: ProcessError if a lock command has exited."""
        for host, lock in self._locks.items():
            lock.check_alive()
            if not any(line.startswith(lock_name(host.name)) for line in lock.lines()):
                return False
        for events in self.events().values():
            answers = [results.answers(events, service) for service in (HEALTHY, FAILING) if self.has_agents]
            if not all(each and len(each[-1]["addresses"]) == len(CLIENTS) for each in answers):
                return False
        return self.has_written(0.0) and not any(self.count_losses())

    def has_written(self, since: float) -> bool:
        """Return whether each host has completed a write that began after `since`."""
        return all(
            any(write["start"] > since for write in results.successes(events, "write"))
            for events in self.events().values()
        )

    def has_recovered(self, since: float) -> bool:
        return self.has_written(since) and not (self.has_agents and results.check_delay(self.events()) == math.inf)

    def count_losses(self) -> tuple[int, int | None]:
        """Return the numbers of lost locks and of lost sessions."""
        holders = [host.name for host, lock in self._locks.items() if lock.alive]
        if not isinstance(self._product, ProductWithAgents):
            return len(CLIENTS) - len(holders), None
        held = self._product.held_keys()
        locks = sum(f"{lock_name(host)}/.lock" in held for host in holders)
        return len(CLIENTS) - locks, sum(session_key(host.name) not in held for host in CLIENTS)


def _warm_up(product: Product) -> Target:
    """Wait, and return the leader and the follower that the clients have used most meanwhile."""
    before = {server: network.bytes_from_clients(server) for server in SERVERS}
    time.sleep(_WARM_UP_S)
    traffic = {server: network.bytes_from_clients(server) - before[server] for server in SERVERS}
    leader = wait_for(product.find_leader, "a leader")
    follower = max((server for server in SERVERS if server != leader), key=traffic.__getitem__)
    return Target(leader, follower, product.peer_port, product.client_port)


def _measure(trial: Trial, product: Product, load: _Load) -> Result:
    fault, target = FAULTS[trial.fault], _warm_up(product)
    if not load.is_healthy():
        raise RuntimeError("a lock or an instance was lost before the fault; is the machine overloaded?")
    burst, burst_figures = fault.burst, {}
    bytes_before = network.link_bytes(VICTIM, uplink=burst.uplink) if burst else 0
    start = time.monotonic()
    with fault.inject(target):
        for client in load.clients.values():
            client.process.send_signal(signal.SIGUSR1)
        time.sleep(trial.seconds)
        if burst:
            burst_figures = {
                "burst_mb": (network.link_bytes(VICTIM, uplink=burst.uplink) - bytes_before) / 1e6,
                "burst_failed": burst.requests - len(results.successes(load.events()[VICTIM.address], "burst")),
            }
        repaired = time.monotonic()
    with contextlib.suppress(AssertionError):  # a product that does not recover is a result too
        wait_for(lambda: load.has_recovered(repaired), timeout_s=_RECOVERY_S)
    end = time.monotonic()
    outage_s = max(results.longest_outage(events, start, end) for events in load.events().values())
    time.sleep(max(0.0, start + outage_s + product.loss_delay_s - end))
    hosts = load.events()
    # The last writes of the fault are left out: those that fail may not have timed out yet.
    last_counted = max(repaired - stores.TIMEOUT_S, start + 1)
    return Result(
        outage_s,
        results.failed_percent(hosts.values(), start, last_counted),
        *load.count_losses(),
        instances_lost=len(results.missing_instances(hosts, start)) if load.has_agents else None,
        check_delay_s=results.check_delay(hosts) if load.has_agents else None,
        **burst_figures,
    )
