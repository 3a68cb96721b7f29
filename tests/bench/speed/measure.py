"""Runs a load on coordd and on its peer in alternating rounds, and accounts for their CPU time."""

import resource
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

IDLE_S = 1.0
_MAX_EXTENDED_ROUND_S = 10.0
_GENERATOR = "generator"

Roles = Mapping[str, Sequence[int]]
"""Process ids by role: agent, leader or follower."""


class Target(NamedTuple):
    """One side of a comparison."""

    run: Callable[[float], float]
    """Applies the load for about this many seconds, and returns the requests per second."""
    roles: Callable[[], Roles]
    settle: Callable[[], None] = lambda: None
    """Waits until neither the start nor an earlier load causes background work, and prepares the store."""


class Case(NamedTuple):
    name: str
    ours: Target
    peer: Target
    warm_up: float = 0.5
    """The time for which each side runs before the first round, as a multiple of a round."""
    length: float = 1.0
    """The length of a round, as a multiple of the usual one."""


class Sample(NamedTuple):
    rate: float
    cpu_us: dict[str, float]
    """CPU time per request of one process of each role, without its idle usage."""
    generator_us: float
    """CPU time per request of the load generator: this process, and the programs that it ran."""


class Result(NamedTuple):
    name: str
    ours: Sample
    peer: Sample
    ratios: list[float]
    """Our rate over the peer's, for each round."""


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process's threads, with the scheduler's resolution."""
    total = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):  # the thread has exited
            total += int((thread / "schedstat").read_text().split()[0])
    return total / 1e9


def _generator_seconds() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _usage(roles: Roles, action: Callable[[], float | None]) -> tuple[float, dict[str, float]]:
    """Return the action's result, and the share of a core that one process of each role used."""

    def read() -> dict[str, float]:
        seconds = {role: statistics.mean(map(cpu_seconds, pids)) for role, pids in roles.items() if pids}
        return seconds | {_GENERATOR: _generator_seconds()}

    before, began = read(), time.perf_counter()
    result = action()
    elapsed = time.perf_counter() - began
    return result or 0.0, {role: (seconds - before[role]) / elapsed for role, seconds in read().items()}


def _sample(target: Target, idle: Mapping[str, float], seconds: float) -> Sample:
    rate, usage = _usage(target.roles(), lambda: target.run(seconds))
    if not rate:  # no request has finished, as happens in short rounds on a busy machine
        if seconds >= _MAX_EXTENDED_ROUND_S:
            raise RuntimeError(f"no request finished in {seconds} s")
        return _sample(target, idle, 2 * seconds)
    cpu_us = {role: max(0.0, share - idle[role]) / rate * 1e6 for role, share in usage.items() if role != _GENERATOR}
    return Sample(rate, cpu_us, usage[_GENERATOR] / rate * 1e6)


def idle_usage(target: Target) -> dict[str, float]:
    return _usage(target.roles(), lambda: time.sleep(IDLE_S))[1]


def compare(case: Case, idle: Sequence[Mapping[str, float]], rounds: int, seconds: float) -> Result:
    """`idle` has the idle usage of both sides."""
    targets, seconds = (case.ours, case.peer), case.length * seconds
    samples: tuple[list[Sample], list[Sample]] = [], []
    for target in targets:
        target.run(case.warm_up * seconds)
    for number in range(rounds):
        for side in (1, 0) if number % 2 else (0, 1):
            samples[side].append(_sample(targets[side], idle[side], seconds))
    ratios = [ours.rate / peer.rate for ours, peer in zip(*samples, strict=True)]
    return Result(case.name, median_sample(samples[0]), median_sample(samples[1]), ratios)


def median_sample(samples: list[Sample]) -> Sample:
    cpu_us = {role: statistics.median(sample.cpu_us[role] for sample in samples) for role in samples[0].cpu_us}
    generator_us = statistics.median(sample.generator_us for sample in samples)
    return Sample(statistics.median(sample.rate for sample in samples), cpu_us, generator_us)
