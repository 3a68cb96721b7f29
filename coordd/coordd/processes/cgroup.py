"""Finds out how much memory and processor time this container may use, by both versions of control
groups. On a host without containers the figures of the machine count."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

_FILES = Path("/sys/fs/cgroup")
_GROUPS = Path("/proc/self/cgroup")
_LIMIT = "memory.max", "memory/memory.limit_in_bytes"
_USED = "memory.current", "memory/memory.usage_in_bytes"
_STATISTICS = "memory.stat", "memory/memory.stat"


class Memory(NamedTuple):
    """The memory of all processes together, in bytes."""

    total: int
    used: int

    @property
    def percent(self) -> float:
        """Return the used share, rounded as psutil does."""
        return round(100 * self.used / self.total, 1) if self.total else 0.0


def memory(files: Path = _FILES) -> Memory:
    """Return the memory of this container, or that of the machine."""
    machine = psutil.virtual_memory()
    limit = _number(files, _LIMIT)
    if limit is None or limit >= machine.total:
        return Memory(machine.total, machine.used)
    # The kernel frees cached file pages that were not used lately before it runs out of memory.
    spare = sum(
        int(value)
        for key, value in (line.split() for line in _text(files, _STATISTICS).splitlines())
        if key == "inactive_file"
    )
    return Memory(limit, max(0, (_number(files, _USED) or 0) - spare))


def own_limit(files: Path = _FILES, groups: Path = _GROUPS) -> int | None:
    """Return the lowest memory limit of this process in bytes, also of a systemd unit, or None."""
    limits = []
    for line in _text(groups.parent, (groups.name,)).splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        root, name = (files / "memory", "memory.limit_in_bytes") if controllers else (files, "memory.max")
        own = root / path.strip("/")
        limits += [_number(one, (name,)) for one in (own, *own.parents) if one.is_relative_to(root)]
    return min((one for one in limits if one is not None), default=None)


def cpus(files: Path = _FILES) -> float:
    """Return how many processors this container may keep busy, such as 1.5."""
    machine = float(psutil.cpu_count() or 1)
    quota, _, period = _text(files, ("cpu.max",)).strip().partition(" ")
    quota, period = quota or _text(files, ("cpu/cpu.cfs_quota_us",)), period or _text(files, ("cpu/cpu.cfs_period_us",))
    with suppress(ValueError, ZeroDivisionError):  # "max", or "" where there are no such files
        if (share := int(quota) / int(period)) > 0:
            return min(machine, share)
    return machine


def _number(files: Path, names: tuple[str, ...]) -> int | None:
    """Return the number in the first of these files that exists, or None if there is no limit."""
    text = _text(files, names).strip()
    return int(text) if text.isdigit() else None


def _text(files: Path, names: tuple[str, ...]) -> str:
    for name in names:
        with suppress(OSError):
            return (files / name).read_text(encoding="utf-8")
    return ""
