"""Sample the resident memory of processes, and decide whether it levels off."""

import statistics
import time
from collections.abc import Callable, Mapping, Sequence

import psutil

_PERIODS = 6
_SAMPLES_PER_PERIOD = 20
_MAX_GROWTH = 0.03


def resident_mib(pid: int) -> float:
    return psutil.Process(pid).memory_info().rss / (1 << 20)


def sample(pids: Mapping[str, int], seconds: float, check: Callable[[], None]) -> dict[str, list[float]]:
    """Return evenly spaced samples in MiB, by process name. `check` may raise to end the run early."""
    samples: dict[str, list[float]] = {name: [] for name in pids}
    count, began = _PERIODS * _SAMPLES_PER_PERIOD, time.monotonic()
    for number in range(1, count + 1):
        time.sleep(max(0.0, began + seconds * number / count - time.monotonic()))
        check()
        for name, pid in pids.items():
            samples[name].append(resident_mib(pid))
    return samples


def _medians(samples: Sequence[float], periods: int) -> list[float]:
    size = len(samples)
    return [statistics.median(samples[size * n // periods : size * (n + 1) // periods]) for n in range(periods)]


def growth(samples: Sequence[float]) -> float:
    """Return the relative growth from the second third of a run to the last. Caches fill in the first."""
    _, middle, last = _medians(samples, 3)
    return last / middle - 1


def levels_off(samples: Sequence[float]) -> bool:
    return growth(samples) <= _MAX_GROWTH


def describe(samples: Sequence[float]) -> str:
    medians = ", ".join(f"{median:.0f}" for median in _medians(samples, _PERIODS))
    verdict = "levels off" if levels_off(samples) else "STILL GROWS"
    return f"{medians} MiB; {growth(samples):+.1%} in the last third: {verdict}"
