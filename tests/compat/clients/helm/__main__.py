"""Runs the scenarios, inside the namespaces that `run_in_cluster` has created."""

import os
import sys
import time
from pathlib import Path

from tests.compat.clients.helm import applications, bootstrap, locks, recovery, scheduling, upgrades
from tests.compat.clients.helm.release import namespace
from tests.compat.clients.kubernetes_cluster import Node, on_node

SCENARIOS = {
    "upgrade": upgrades.upgrade_three_servers,
    "single": upgrades.upgrade_one_server,
    "template": upgrades.apply_template,
    "bootstrap": bootstrap.bootstrap_once,
    "manifest": bootstrap.apply_manifest,
    "pods": applications.register_pods,
    "restricted": applications.use_restricted_namespace,
    "locks": locks.replace_agent_under_lock,
    "restore": recovery.restore_backup,
    "recover": recovery.recover_quorum,
    "spread": scheduling.spread_servers,
}


def work(node: Node) -> None:
    for name in os.environ.get("COORDD_SCENARIOS", ",".join(SCENARIOS)).split(","):
        began = time.monotonic()
        with namespace(node, name) as release:
            SCENARIOS[name](release)
        print(f"== {name}: passed in {time.monotonic() - began:.0f} s", flush=True)


if __name__ == "__main__":
    on_node(Path(sys.argv[1]), work)
