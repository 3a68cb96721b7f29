"""Reads the container's memory limit from cgroup v1 or v2. Outside a container, the
machine's totals apply."""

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
        """Return the percentage used, rounded as psutil does."""
        return round(100 * self.used / self.total, 1) if self.total else 0.0


def memory(files: Path = _FILES) -> Memory:
    """Return the container's memory, or the machine's if there is no lower limit."""
    machine = psutil.virtual_memory()
    limit = _number(files, _LIMIT)
    if limit is None or limit >= machine.total:
        return Memory(machine.total, machine.total - machine.available)  # in psutil 6.1, `used` omits shared memory
    # The kernel reclaims inactive page cache before it runs out of memory. The usage includes child cgroups, and in
    # cgroup v1 only the `total_` statistics do.
    statistics = dict(line.split() for line in _text(files, _STATISTICS).splitlines())
    reclaimable = int(statistics.get("total_inactive_file", statistics.get("inactive_file", 0)))
    return Memory(limit, max(0, (_number(files, _USED) or 0) - reclaimable))


def own_limit(files: Path = _FILES, groups: Path = _GROUPS) -> int | None:
    """Return the lowest memory limit on this process in bytes, including a systemd unit's, or
    None."""
    limits = []
    for line in _text(groups.parent, (groups.name,)).splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        root, name = (files / "memory", "memory.limit_in_bytes") if controllers else (files, "memory.max")
        own = root / path.strip("/")
        limits += [_number(item, (name,)) for item in (own, *own.parents) if item.is_relative_to(root)]
    return min((limit for limit in limits if limit is not None), default=None)


def _number(files: Path, names: tuple[str, ...]) -> int | None:
    """Return the number in the first of these files that exists, or None if there is no limit."""
    text = _text(files, names).strip()
    return int(text) if text.isdigit() else None


def _text(files: Path, names: tuple[str, ...]) -> str:
    for name in names:
        with suppress(OSError):
            return (files / name).read_text(encoding="utf-8")
    return ""
