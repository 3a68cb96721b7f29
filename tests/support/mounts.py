"""Mount namespaces for tests.

A new namespace starts with a copy of all mounts. Unless unmounts propagate to it, it keeps a disk in use that
another test has unmounted and may want to mount again.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

__all__ = ["OWN_MOUNTS", "shared_mount", "with_name_server"]

OWN_MOUNTS = ["unshare", "--mount", "--propagation=slave"]
"""Command prefix for a new mount namespace that receives the unmounts below `shared_mount`."""


@contextmanager
def shared_mount(directory: Path) -> Iterator[None]:
    """Make the directory a shared mount, so that unmounts below it propagate to other namespaces."""
    subprocess.run(["mount", "--bind", str(directory), str(directory)], check=True, timeout=30)
    try:
        subprocess.run(["mount", "--make-shared", str(directory)], check=True, timeout=30)
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True, timeout=30)


def with_name_server(address: str, resolv_conf: Path) -> list[str]:
    """Return a command prefix that makes `address`, on port 53, the only name server."""
    resolv_conf.write_text(f"nameserver {address}\n")
    return [*OWN_MOUNTS, "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', str(resolv_conf)]
