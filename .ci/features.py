"""The features that a source file belongs to, by its path. A job of jobs.py names the features that it covers.

A file has each feature that names one of its directories or the module itself:

    agent/coordd_agent/consul/keys/kv.py                  consul-api, keys
    coordd/coordd/server/requests/two_phase/commit.py     groups, protocol
"""

from pathlib import PurePosixPath

SOURCE = ("coordd/coordd/", "agent/coordd_agent/", "cli/coordd_cli/")

FEATURES = {
    # The features of ARCHITECTURE.md's table.
    "keys": "keys key_expiry key_ttl key_versions keyspace state/stream",
    "locks": "lock locks lease leader/expiry renewals recipes _async",
    "services": "services catalog checks heartbeats drains",
    "access": "access acl acl_query authorization identity logins token_rotation",
    "datacenters": "datacenter datacenters gateway federation mirror remote",
    "groups": "groups group_main group_voters with_groups two_phase two_phase_queries shard_map",
    "backups": "archive archives backup backups log_reader",
    "events": "audit event events timeline",
    "members": "bootstrap members server/leader",
    # What those features run on.
    "consensus": "raft transport server/consensus server/peers server/snapshots server/daemon server/loop"
    " server/assembly server/deps server/listeners server/notices server/peer_handler server/runtime",
    "storage": "storage state/file state/schema maintenance snapshots disk_space deletion_space deletion_cost"
    " processes/files free_space sqlite_errors",
    "state": "state inspection",
    "protocol": "messages protocol requests rpc forwarding views cluster_client backoff errors lru types",
    "limits": "limits expressions fair_queue quotas",
    "daemons": "main settings join_settings settings_file reload processes resolver health_port listen_addresses"
    " coordd_agent/agent coordd_agent/deps coordd_agent/listeners coordd_agent/runtime coordd/version",
    "monitoring": "info metrics server/runtime",
    # The interfaces.
    "library": "client testing",
    "consul-api": "coordd_agent/consul httpserver",
    "etcd-api": "etcd",
    "dns": "dns dns_pins",
    "containers": "containers",
    "ui": "ui",
    "coordctl": "coordd_cli/core coordd_cli/dev watching completion index program tree coordd_cli/version",
    "setup": "setup coordd_cli/host core/layout",
    "migration": "coordd_cli/consul setup consul_records",
}
"""Each feature, with the directories and modules that belong to it, wherever they are."""


def features_of(path: str) -> set[str]:
    """Return the features of a source file. Other files have none."""
    if not path.startswith(SOURCE):
        return set()
    module = f"/{PurePosixPath(path).with_suffix('')}/"
    return {feature for feature, names in FEATURES.items() if any(f"/{name}/" in module for name in names.split())}
