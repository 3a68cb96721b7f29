"""Test requirements: `@pytest.mark.needs("root", "unbound")` skips a test if one of them is missing.

A requirement is the name of a program, or a key of `OTHERS`. The tables in .ci/jobs.py say how CI provides each.
"""

import functools
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from package_version import HISTORY
from tests.support.released import is_in_history

__all__ = ["RESOLVED", "control_groups", "is_there", "skip_without"]

RESOLVED = ("/usr/lib/systemd/systemd-resolved", "/opt/systemd-resolved/lib/systemd/systemd-resolved")
"""`.ci/run` unpacks it to the second path, so that it does not become the host's resolver."""
_CAP_SYS_ADMIN = 21
"""Root in a container may lack this capability."""
_SBIN = "/usr/sbin:/sbin"
"""An ordinary user's PATH lacks these directories."""


def control_groups() -> list[str]:
    """Return the mount points of the unified cgroup hierarchy."""
    mounts = Path("/proc/self/mountinfo").read_text().splitlines()
    return [line.split()[4] for line in mounts if " - cgroup2 " in line]


def _may_mount() -> bool:
    status = Path("/proc/self/status").read_text()
    return bool(int(status.partition("CapEff:")[2].split()[0], 16) >> _CAP_SYS_ADMIN & 1)


OTHERS: dict[str, Callable[[], object]] = {
    "root": lambda: os.geteuid() == 0,
    "mounts": lambda: os.geteuid() == 0 and _may_mount(),  # namespaces too
    "control groups": control_groups,
    "history": lambda: is_in_history(HISTORY[0].commit),  # a shallow clone lacks the earlier releases
    "systemd-resolved": lambda: any(map(os.path.exists, RESOLVED)),
}
"""Requirements other than programs on the PATH."""


@functools.cache
def is_there(need: str) -> bool:
    if need in OTHERS:
        return bool(OTHERS[need]())
    return shutil.which(need, path=f"{os.environ.get('PATH', os.defpath)}:{_SBIN}") is not None


def skip_without(item: pytest.Item) -> None:
    """Mark the test as skipped if one of its requirements is missing."""
    needs = dict.fromkeys(need for mark in item.iter_markers("needs") for need in mark.args)
    if missing := [need for need in needs if not is_there(need)]:
        item.add_marker(pytest.mark.skip(reason=f"needs {', '.join(missing)}"))
