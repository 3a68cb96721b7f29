"""Two-phase commit for transactions and fenced writes that span Raft groups.

The root cluster's leader is the coordinator (`server/requests/two_phase/coordinator.py`):

    client            root cluster's leader                  each group's leader
      │ Transaction ─────►│ PrepareTransaction ─────────────────►│ checks the conditions,
      │                   │◄──────────────────────── Transacted ─│ and logs a write intent
      │                   │ logs DecideTransaction               │
      │◄───── Transacted ─│ ResolveIntent ──────────────────────►│ applies or drops the writes
      │                   │ ListIntents, once a second ─────────►│
      │                   │ logs ForgetCommits                   │

A transaction is committed if and only if the root's state has a commit record for it. Aborts leave
no record (presumed abort). A group accepts these requests only with the secret that it shares with
the root cluster. `PrepareTransaction` and `DecideTransaction` are in `command.py`, and `ReadPart`
is in `query.py`, because they contain steps.
"""

from coordd.messages.shapes import CommandOfLevel12, Wire
from coordd.types import Index

MAX_PAUSE_MS = 60_000


class ResolveIntent(CommandOfLevel12, frozen=True, tag="xr"):
    """Remove a write intent from a group. The result is Done(ok=False) if there is none."""

    id: str
    prepared: Index = 0
    """From the commit record: the index at which the group logged the intent. The intent's writes
    are applied only if this matches, so 0 aborts."""
    decided: Index = 0
    """The index of the commit in the root's log, for point-in-time restores."""


class ForgetCommits(CommandOfLevel12, frozen=True, tag="xf"):
    """Delete the commit records that a group has resolved. The root's leader proposes this."""

    group: str
    ids: tuple[str, ...]


class PauseCommits(CommandOfLevel12, frozen=True, tag="xs"):
    """Hold back transactions that span groups, so that a backup or restore can visit one cluster
    after another. Permission: acl:write.

    The pause ends with `ResumeCommits` or a restore of the root cluster, and may lapse after
    `ttl_ms`."""

    id: str
    ttl_ms: int
    renew: bool = False
    """Extend an existing pause. The result is Done(ok=False) if it has lapsed."""


class ResumeCommits(CommandOfLevel12, frozen=True, tag="xc"):
    """End a pause. The result is Done(ok=False) if it has lapsed, so that a transaction may have
    committed meanwhile. Permission: acl:write."""

    id: str


class ListIntents(Wire, frozen=True, tag="qxi"):
    """Return the transaction ids of a group's write intents. Result: Keys."""
