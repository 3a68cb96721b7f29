"""Scales file and cache sizes down on a small volume or a host with little memory. The defaults
assume a 512 MiB volume and 1 GiB of memory.

A small volume is divided into 1/8 for the reserve (`storage/reserve.py`), 1/8 for the log, and 1/32
each for the write-ahead logs and for in-flight writes. About half remains for the state. If the
volume fills up, the reserve covers all work in progress.
"""

import os
import sys
from dataclasses import replace
from pathlib import Path

from coordd.errors import StorageError
from coordd.processes.cgroup import memory, own_limit
from coordd.processes.free_space import total_bytes
from coordd.server.settings import MIB, ServerSettings
from coordd.storage.examine import DATABASE

MIN_MIB = 24
"""Smallest volume for a new server. A file system of 32 MiB has this much left for files."""
_LOG_SHARE = 8
_SMALL_SHARE = 32


def fitted(settings: ServerSettings, volume: int) -> ServerSettings:
    """Return the settings with each size limited to its share of a volume of `volume` bytes."""
    raft, storage, share = settings.raft, settings.storage, volume // _SMALL_SHARE
    return replace(
        settings,
        raft=replace(
            raft,
            compact_after_bytes=min(raft.compact_after_bytes, volume // _LOG_SHARE),
            max_uncommitted_bytes=min(raft.max_uncommitted_bytes, share),
            max_inflight_bytes=min(raft.max_inflight_bytes, max(share, raft.max_append_bytes)),
        ),
        storage=replace(storage, wal_limit_bytes=min(storage.wal_limit_bytes, share)),
    )


def fitted_to_disk(settings: ServerSettings) -> ServerSettings:
    """Return the settings scaled to the data directory's volume. Raises: StorageError if there is
    no log yet and the volume is too small."""
    volume = volume_bytes(settings.data_dir)
    if volume == 0:
        return settings
    if volume < MIN_MIB * MIB and not os.path.exists(settings.data_dir / DATABASE):
        raise StorageError(
            f"{settings.data_dir} is on a volume of {volume / MIB:.0f} MiB, and a server needs {MIN_MIB}: use a larger one"
        )
    return fitted(settings, volume)


def volume_bytes(directory: Path) -> int:
    """Return the size of the volume that will hold the directory, or 0 if unknown."""
    ancestor = next((ancestor for ancestor in (directory, *directory.parents) if os.path.exists(ancestor)), None)
    try:
        return total_bytes(ancestor or Path("/"))
    except OSError:
        return 0


_CACHE_SHARE, _TAIL_SHARE = 4, 16
_MIN_CACHE_MIB = 8


def fitted_to_memory(settings: ServerSettings, total: int = 0) -> ServerSettings:
    """Return the settings with caches scaled to memory: at most 1/4 for state pages, and 1/16 for
    the log tail. If `total` is 0, use the memory of this machine or container."""
    total = total or min(_memory_bytes(), own_limit() or sys.maxsize)
    cache, tail = settings.storage.state_cache_mib, settings.raft.memory_tail_bytes
    return replace(
        settings,
        raft=replace(settings.raft, memory_tail_bytes=min(tail, max(MIB, total // _TAIL_SHARE))),
        storage=replace(
            settings.storage, state_cache_mib=min(cache, max(_MIN_CACHE_MIB, total // _CACHE_SHARE // MIB))
        ),
    )


def _memory_bytes() -> int:
    try:
        return memory().total
    except OSError:  # systemd's ProcSubset=pid hides /proc/meminfo
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
