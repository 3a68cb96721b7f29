"""Decides from their metrics whether new servers and agents are ready for a test.

A program logs that it is ready once it listens. That is too early for a test: a new cluster has no
leader yet, its followers have not applied its first entries, and a new agent registers its node in
several writes.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from coordd.messages import levels

Metrics = Mapping[str, Any]
"""What `coordctl info` shows. It is empty if the program did not answer."""


def find_pending(servers: Sequence[Metrics] = (), agents: Sequence[Metrics] = ()) -> str:
    """Return the first step of the startup that has not finished, or "" if all have."""
    if not all(server.get("cluster_id") for server in servers):
        return "a server has not joined the cluster"
    if servers and not any(server.get("role") == "leader" for server in servers):
        return "there is no leader"
    if not _has_final_level(servers):
        return "the feature level has not risen"
    for agent in agents:
        if agent.get("last_sync_ms", -1) < 0:
            return f"an agent has not registered its node: {agent.get('problem') or 'it does not answer'}"
    return ""


def _has_final_level(servers: Sequence[Metrics]) -> bool:
    active = [server.get("feature_level", levels.FIRST) for server in servers]
    if any(server.get("upgrade_held") for server in servers):
        return len(set(active)) == 1
    supported = min((server.get("feature_level_supported", levels.FIRST) for server in servers), default=0)
    return all(level >= supported for level in active)
