"""The definition of a server's health, and the messages that publish it. Pure.

    Observation ── find_problem ──► Problem or None     autopilot, failure tolerance, /ready, metrics
                                       │ next_status
                                       ▼
                                    status              DNS, Consul's catalog and members, `coordctl members`

A problem holds for one moment. A status changes only when a problem, or its absence, has lasted, so
elections and load spikes don't move clients. From feature level 15 the leader writes each change of
a status to the replicated state. So a status outlasts its leader, has an index for blocking
queries, and any server can add it to the server list.
"""

from enum import StrEnum
from typing import Literal, NamedTuple, TypeAlias

from coordd.messages.autopilot import Autopilot
from coordd.messages.shapes import CommandOfLevel15, Wire
from coordd.types import Index, ServerId

CURRENT_S = 5.0
"""Maximum age of a log that counts as caught up. Subscribers leave a server at the same age."""
MAX_TRAILING_BYTES = 8 << 20
FAILED_S, DEGRADED_S, RECOVERED_S = 5.0, 10.0, 2.0
"""How long silence, another problem, and health must last before the status follows."""

Status: TypeAlias = Literal["passing", "warning", "critical"]


class Problem(StrEnum):
    """Why a server is not healthy. Each value continues a sentence that begins with its name."""

    SILENT = "is not in contact with the leader"
    RESYNCING = "is resyncing from the other servers"
    SNAPSHOT = "is receiving a snapshot"
    LAGGING = "has not caught up with a leader"
    DISK_FULL = "has a full disk"


class Observation(NamedTuple):
    """What the leader knows of a server, or a server of itself. The defaults are a healthy server's."""

    silent_s: float = 0.0
    """Seconds for which its next response is overdue, or infinity if this leader has never heard it."""
    is_resyncing: bool = False
    """Whether it has lost its state, or entries that it had acknowledged."""
    needs_snapshot: bool = False
    trailing_entries: int = 0
    trailing_bytes: float = 0
    trailing_s: float = 0.0
    """For how long it may have lacked an entry."""
    is_disk_full: bool = False


def find_problem(seen: Observation, settings: Autopilot) -> Problem | None:
    """Return why a server is not healthy, or None if it is."""
    if seen.silent_s * 1000 > settings.last_contact_ms:
        return Problem.SILENT
    if seen.is_resyncing:
        return Problem.RESYNCING
    if seen.needs_snapshot:
        return Problem.SNAPSHOT
    if (
        seen.trailing_entries > settings.max_trailing_logs
        or seen.trailing_bytes > MAX_TRAILING_BYTES
        or seen.trailing_s > CURRENT_S
    ):
        return Problem.LAGGING
    return Problem.DISK_FULL if seen.is_disk_full else None


def next_status(status: Status, problem: Problem | None, lasted_s: float, silent_s: float) -> Status:
    """Return a server's new status. `lasted_s` is for how long this leader has seen it healthy, or
    unhealthy, without a break. Only silence is critical: a server with another problem still
    answers, and all servers may have that problem at once."""
    if problem is None:
        return "passing" if lasted_s >= RECOVERED_S else status
    if problem is Problem.SILENT:
        return "critical" if silent_s >= FAILED_S else status
    return "warning" if lasted_s >= DEGRADED_S or status == "critical" else status


class SetServerStatus(CommandOfLevel15, frozen=True, tag="nss"):
    """Record a member's new status. The leader proposes this."""

    server: str
    """The member's id."""
    status: Status


class GetServerStatuses(Wire, frozen=True, tag="qss"):
    """Return the status of each member. Result: ServerStatuses. Like the server list, it needs no
    permission."""


class ServerStatuses(Wire, frozen=True, tag="rss"):
    statuses: dict[ServerId, Status]
    """Empty below feature level 15."""
    changed: Index = 0
    """The index of the last change of a status."""
