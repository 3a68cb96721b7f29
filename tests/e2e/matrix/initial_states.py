"""The initial states of drills, as scripts for `Steps` that run with ACLs enabled.

A drill is an event that follows a procedure of the manual: a repair, a restore or an upgrade.
"""

from dataclasses import dataclass

from tests.e2e.matrix.events import GROUP, RESTORE, SAVE


@dataclass(frozen=True)
class InitialState:
    lines: str = ""
    """Ends with at least as many servers as the event needs; `grow` adds the missing ones."""
    servers: int = 1
    """The minimum number of servers."""
    expect: int = 0
    """How many of them bootstrap the cluster; 0 for all."""
    as_installed: bool = False
    """Whether it has the settings of docs/install.md. Otherwise it bootstraps by itself, and gets ACLs afterwards."""
    old: bool = False
    """Whether the cluster begins with the previous version."""
    check: str = ""
    """Must succeed after each event that keeps the cluster."""
    drills: str = ""
    """Additional drills for this initial state."""


DRILLS = (
    *("disk-replaced", "server-added-again", "quorum-recovered", "log-resynced", "state-damaged", "snapshot-sent"),
    *("keys-rotated", "restored", "restored-to-moment", "prefix-restored", "restored-elsewhere"),
    *("recovered-from-last", "voter-retired"),
)

INITIAL_STATES = {
    "installed": InitialState(as_installed=True),
    "grown": InitialState("add s2 \n add s3", servers=3, expect=1),
    "shrunk": InitialState("remove s2 \n remove s3 \n grow", servers=3),
    "restored": InitialState(
        f"{SAVE} stop agent \n bootstrap \n servers: {RESTORE} --lower-indexes \n start agent \n delete all.snap"
    ),
    "held": InitialState(
        "can-stop s1 \n upgrade s1 \n coordctl operator upgrade hold \n upgrade-all \n can-stop s1",
        servers=3,
        old=True,
        check="until held coordctl operator upgrade status",
        drills="upgrade-rolled-back upgrade-finalized",
    ),
    "group": InitialState(GROUP, check="until busy coordctl group list"),
}
