"""Leader priorities: prefer some servers as leader, by a per-server setting.

With s1 at priority 200, and s2 and s3 at 100, s1 should lead. Two mechanisms achieve that:

- The leader sends each follower its rank: the number of distinct higher priorities among the
  healthy voters. A follower waits one extra election timeout per rank, at most two, so s1 campaigns
  first.
- Once s1 has been healthy and caught up for 10 s, leader placement transfers leadership to it
  (`server/leader/placement.py`).

A server reports the lowest priority, whatever its setting, during the backoff after its link has
cost it the leadership, and while its link is visibly worse than a quorum's (rule 114). So no
placement rule picks it.

Voting rules are unchanged: priorities only affect timers and the choice of successor.
"""

from coordd.raft.progress import BAD_LINK
from coordd.raft.replica import Leadership, Replica
from coordd.types import ServerId


def reported(r: Replica, now: float) -> int:
    """Return the priority that this follower reports to the leader."""
    # The announced timeout is ten round trips of a quorum, so half of it exempts a network that is slow for all.
    lags = now < r.lateness.lasts_until and now - r.freshness.echoed_at > r.timing.ignore_votes_for / 2
    return BAD_LINK if lags or now < r.backoff_until else r.settings.priority


def ranks(r: Replica, leading: Leadership, now: float) -> dict[ServerId, int]:
    """Return each follower's rank: the number of distinct higher priorities among the healthy
    voters. One that has not been sent all committed entries may not campaign (rule 112), so no
    follower waits for it."""
    priorities = {progress.priority for progress in r.healthy_voters(leading, now) if progress.next > r.log.commit}
    return {
        peer: sum(priority > progress.priority for priority in priorities) for peer, progress in leading.peers.items()
    }
