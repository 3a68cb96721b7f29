"""Mounts of a test's own.

A process with mounts of its own begins with a copy of all that there are. Unless it hears of their ends, it keeps a disk in use
that another test has taken away, and perhaps wants to mount anew.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

__all__ = ["OWN_MOUNTS", "ask_names_at", "told_to_all"]

OWN_MOUNTS = ["unshare", "--mount", "--propagation=slave"]
"""Begins a command whose process has them, and hears of what happens below `told_to_all`."""


@contextmanager
def told_to_all(directory: Path) -> Iterator[None]:
    """Processes with mounts of their own hear when one below this folder ends."""
    subprocess.run(["mount", "--bind", str(directory), str(directory)], check=True, timeout=30)
    try:
        subprocess.run(["mount", "--make-shared", str(directory)], check=True, timeout=30)
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True, timeout=30)


def ask_names_at(address: str, resolv_conf: Path) -> list[str]:
    """Begins a command whose process asks this name server alone, at port 53."""
    resolv_conf.write_text(f"nameserver {address}\n")
    return [*OWN_MOUNTS, "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', str(resolv_conf)]
