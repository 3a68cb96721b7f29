"""Detects the exit of a process that is not a child of this one."""

from pathlib import Path

__all__ = ["has_ended"]


def has_ended(pid: int) -> bool:
    """Return whether the process is gone or a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError, ProcessLookupError:  # the latter if it exits during the read
        return True
