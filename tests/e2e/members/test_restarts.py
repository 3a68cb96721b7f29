"""The everyday commands of docs/cluster.md."""

import re

from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support.waiting import TIMEOUT_S, wait_for


def test_operators_shell_works_without_any_one_server(manual: ManualCluster) -> None:
    for server in manual.servers:
        before = server.pid
        steps.restart(manual, server)
        assert server.pid != before
        server.stop()
        assert "h1" in manual.shell("coordctl members")
        manual.assert_works()
        server.start()


def test_status_settings_and_state(manual: ManualCluster) -> None:
    gamma = manual.named("gamma")
    manual.make_leader(manual.named("alpha"))
    gamma.edit(raft={"priority": 200, "priority_hold_ms": 100})
    for server in manual.servers[:2]:
        server.edit(raft={"priority_hold_ms": 100})
    manual.shell(
        " ".join([snippet("cluster.md", "Change settings", "kill"), *(str(each.pid) for each in manual.servers)])
    )
    wait_for(lambda: manual.leader() is gamma, "the preferred server to lead", timeout_s=3 * TIMEOUT_S)
    status = manual.shell(snippet("cluster.md", "Check the status"), gamma)
    assert all(word in status for word in ("h1", "leader", "applied_index"))
    manual.shell("coordctl kv put app/color red")
    wait_for(lambda: "app/color,1," in manual.shell(snippet("cluster.md", "Inspect the state"), gamma), "the key")
    assert "registered" in manual.shell(snippet("cluster.md", "Timeline"))
    manual.shell(snippet("cluster.md", "Standby servers", "--min-quorum"))
    assert re.search(r"(?i)min.?quorum\W+3\b", manual.shell("coordctl operator autopilot get-config"))
