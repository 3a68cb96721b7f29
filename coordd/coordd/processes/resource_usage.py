"""This process's CPU time, memory and file descriptors, under Prometheus' standard names."""

import contextlib
import errno
import math
import os
import resource
import time

_LISTING_TTL_S = 5.0


class ResourceUsage:
    def __init__(self) -> None:
        self._started = _start_time()
        self._listed, self._listed_at = 0, -math.inf

    def metrics(self) -> dict[str, int | float]:
        """Return the metrics. Those that can't be read, such as without /proc, are omitted."""
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        metrics: dict[str, int | float] = {
            "process_cpu_seconds": round(time.process_time(), 3),
            "process_start_time_seconds": self._started,
            "process_max_fds": limit,
        }
        with contextlib.suppress(OSError):
            metrics["process_open_fds"] = self._open_descriptors(limit)
            metrics["process_virtual_memory_bytes"], metrics["process_resident_memory_bytes"] = memory_bytes()
        return metrics

    def _open_descriptors(self, limit: int) -> int:
        """Return the count that Linux 6.2 and later report. Older kernels need a listing, which is
        slow with thousands of connections, and is therefore cached. Raises: OSError."""
        if count := os.stat("/proc/self/fd").st_size:
            return count
        if (now := time.monotonic()) - self._listed_at >= _LISTING_TTL_S:
            try:
                self._listed = len(os.listdir("/proc/self/fd")) - 1  # the listing itself takes one
            except OSError as error:
                if error.errno != errno.EMFILE:
                    raise
                self._listed = limit
            self._listed_at = now
        return self._listed


def memory_bytes() -> tuple[int, int]:
    """Return the virtual and the resident memory. Raises: OSError."""
    with open("/proc/self/statm", "rb") as file:
        virtual, resident, *_ = map(int, file.read().split())
    return virtual * resource.getpagesize(), resident * resource.getpagesize()


def _start_time() -> float:
    """Return the Unix time at which the process started, or the current time if that is unknown."""
    try:
        with open("/proc/self/stat", "rb") as file:
            ticks = int(file.read().rpartition(b")")[2].split()[19])  # field 22; the name may contain spaces
    except OSError:
        return round(time.time(), 2)
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return round(time.time() - max(0.0, age), 2)
