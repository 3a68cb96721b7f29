"""Leader priorities: prefer some servers as leader, by a per-server setting.

With s1 at priority 200, and s2 and s3 at 100, s1 should lead. Two mechanisms achieve that:

- The leader sends each follower its rank: the number of distinct higher priorities among the
  healthy voters. A follower waits one extra election timeout per rank, at most two, so s1 campaigns
  first.
- Once s1 has been healthy and caught up for 10 s, leader placement transfers leadership to it
  (`server/leader/placement.py`).

Voting rules are unchanged: priorities only affect timers and the choice of successor.
"""

from coordd.raft.replica import Leadership, Replica
from coordd.types import ServerId


def ranks(r: Replica, leading: Leadership, now: float) -> dict[ServerId, int]:
    """Return each follower's rank: the number of distinct higher priorities among the healthy
    voters."""
    priorities = {progress.priority for progress in r.healthy_voters(leading, now)}
    return {
        peer: sum(priority > progress.priority for priority in priorities) for peer, progress in leading.peers.items()
    }
