"""Reduce a server's files on a small volume, and its caches on a machine with little memory. The
default settings are meant for volumes of 512 MiB and 1 GiB of memory.

The shares of a small volume: an eighth for the reserve (`storage/reserve.py`), an eighth for the
log, and a thirty-second each for the write-ahead logs and for writes under way. About half is left
for the state. When the volume becomes full, the reserve has room for everything that has begun.
"""

import os
import sys
from dataclasses import replace
from pathlib import Path

from coordd.errors import StorageError
from coordd.processes.cgroup import memory, own_limit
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
    """Return the settings with sizes that fit the volume of the data folder. Raises: StorageError
    if the volume is too small for a server without a log there."""
    volume = volume_bytes(settings.data_dir)
    if volume == 0:
        return settings
    if volume < MIN_MIB * MIB and not os.path.exists(settings.data_dir / DATABASE):
        raise StorageError(
            f"{settings.data_dir} is on a volume of {volume / MIB:.0f} MiB, and a server needs {MIN_MIB}: use a larger one"
        )
    return fitted(settings, volume)


def volume_bytes(directory: Path) -> int:
    """Return the size of the volume that will hold the folder, or 0 if that is unknown."""
    place = next((place for place in (directory, *directory.parents) if os.path.exists(place)), None)
    try:
        disk = os.statvfs(place or "/")
    except OSError:
        return 0
    return disk.f_blocks * disk.f_frsize


_CACHE_SHARE, _TAIL_SHARE = 4, 16
_MIN_CACHE_MIB = 8


def fitted_to_memory(settings: ServerSettings, total: int = 0) -> ServerSettings:
    """Return the settings with caches that fit the memory: at most a quarter of it for pages of the
    state, and a sixteenth for the newest log entries. If `total` is 0, it is that of this machine
    or container."""
    try:
        total = total or min(memory().total, own_limit() or sys.maxsize)
    except OSError:  # systemd's ProcSubset=pid hides /proc/meminfo
        return settings
    cache, tail = settings.storage.state_cache_mib, settings.raft.memory_tail_bytes
    return replace(
        settings,
        raft=replace(settings.raft, memory_tail_bytes=min(tail, max(MIB, total // _TAIL_SHARE))),
        storage=replace(
            settings.storage, state_cache_mib=min(cache, max(_MIN_CACHE_MIB, total // _CACHE_SHARE // MIB))
        ),
    )
