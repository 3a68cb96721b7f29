"""What a cluster has been through before a drill: lines for `Steps`, run with access control on.

A drill is an event that follows a procedure of docs/repair.md, backup.md or upgrade.md.
"""

from dataclasses import dataclass

from tests.e2e.matrix.events import GROUP, RESTORE, SAVE


@dataclass(frozen=True)
class Past:
    lines: str = ""
    """Ends with at least as many servers as the event needs; `grow` adds the missing ones."""
    servers: int = 1
    """The minimum number of servers."""
    expect: int = 0
    """How many of them bootstrap the cluster; 0 for all."""
    old: bool = False
    """Whether the cluster begins with the previous version."""
    check: str = ""
    """Must succeed after each event that keeps the cluster."""
    drills: str = ""
    """Drills for this past only."""


DRILLS = (
    *("disk-replaced", "server-added-again", "quorum-recovered", "log-resynced", "state-damaged", "snapshot-sent"),
    *("keys-rotated", "restored", "restored-to-moment", "prefix-restored", "restored-elsewhere"),
)

PASTS = {
    "grown": Past("add s2 \n add s3", servers=3, expect=1),
    "shrunk": Past("remove s2 \n remove s3 \n grow", servers=3),
    "restored": Past(f"{SAVE} end agent \n anew \n servers: {RESTORE} \n start agent \n delete all.snap"),
    "held": Past(
        "upgrade s1 \n coordctl operator upgrade hold \n upgrade-all",
        servers=3,
        old=True,
        check="until finalize coordctl operator upgrade status",
        drills="upgrade-rolled-back upgrade-finalized",
    ),
    "group": Past(GROUP, check="until busy coordctl group list"),
}
