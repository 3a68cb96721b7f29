"""Leader priorities: prefer some servers as leader, by a per-server setting.

With s1 at priority 200, and s2 and s3 at 100, s1 should lead. Two mechanisms achieve that:

- The leader sends each follower its rank: the number of distinct higher priorities among the
  healthy voters. A follower waits one extra election timeout per rank, at most two, so s1 campaigns
  first.
- Once s1 has been healthy and caught up for 10 s, a lower-priority leader transfers leadership to
  it.

Voting rules are unchanged: priorities only affect timers and the choice of successor.
"""

from coordd.raft.progress import Progress, ProgressState
from coordd.raft.replica import Leadership, Replica
from coordd.types import ServerId

_RETRY = 6
"""Delay between attempts, in multiples of `priority_hold`. A failed transfer forfeits the lease for
the whole term."""


def ranks(r: Replica, leading: Leadership, now: float) -> dict[ServerId, int]:
    """Return each follower's rank: the number of distinct higher priorities among the healthy
    voters."""
    priorities = {progress.priority for progress in r.healthy_voters(leading, now)}
    return {
        peer: sum(priority > progress.priority for priority in priorities) for peer, progress in leading.peers.items()
    }


def preferred(r: Replica, leading: Leadership, now: float) -> ServerId | None:
    """Return the server to transfer leadership to now, or None. Called once per heartbeat
    interval."""
    healthy = r.healthy_voters(leading, now)
    candidates = [p for p in healthy if p.priority > r.settings.priority and _caught_up(p, leading)]
    for progress in leading.peers.values():
        if progress not in candidates:
            progress.preferred_since = None
        elif progress.preferred_since is None:
            progress.preferred_since = now
    leading.committed_before = r.log.commit
    stable = [
        p for p in candidates if p.preferred_since is not None and now - p.preferred_since >= r.settings.priority_hold
    ]
    if (
        not stable
        or now < leading.handover_after
        or leading.transfer is not None
        or r.configuration_index > r.log.commit
    ):
        return None
    leading.handover_after = now + _RETRY * r.settings.priority_hold
    return max(stable, key=lambda p: (p.priority, p.match, p.peer)).peer


def _caught_up(progress: Progress, leading: Leadership) -> bool:
    """Return whether the follower holds what was committed an interval ago. Under load no follower
    holds everything at every moment."""
    return progress.state is ProgressState.REPLICATE and progress.match >= leading.committed_before
