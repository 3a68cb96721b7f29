"""Tests that the data directories of each released version open with all their data, and accept writes."""

from pathlib import Path

import pytest

from coordd.client import Client
from coordd.messages import query as q
from package_version import HISTORY
from tests.e2e.saved_data_dirs import DIRECTORY, KEYS, LOCK, NODE, POLICY, SavedCluster
from tests.support.agents import coordctl, run_coordctl
from tests.support.waiting import TIMEOUT_S, wait_for


@pytest.mark.parametrize(
    "commit", [pytest.param(row.commit, marks=pytest.mark.gate if row.release else ()) for row in HISTORY]
)
@pytest.mark.xdist_group("saved folders")  # the saved data contains fixed addresses
def test_data_dir_of_a_released_version_opens_whole(tmp_path: Path, commit: str) -> None:
    with SavedCluster(tmp_path) as cluster:
        cluster.unpack(DIRECTORY / f"{commit}.tar.xz")
        cluster.start()
        cluster.leader()
        with cluster.client(timeout=TIMEOUT_S) as client:
            _assert_has_all_data(client)
            client.kv_put("written", b"during the hold")
            client.kv_delete("written")
            run_coordctl(cluster, "operator", "upgrade", "finalize")
            _assert_has_all_data(client)
            client.kv_put("written", b"later")
        cluster.converged()
        agent = cluster.agent()
        agent.start()
        try:
            assert "web" in coordctl(cluster, "services", "list", "--local", agent=agent).stdout
            wait_for(
                lambda: "web" in coordctl(cluster, "services", "list", agent=agent).stdout, "its service in the catalog"
            )
        finally:
            agent.stop()


def _assert_has_all_data(client: Client) -> None:
    stored = {pair.key: pair.value for pair in client.kv_list()}
    stored.pop(f"{LOCK}/.lock", None)  # from level 2 on a lock is a key
    assert stored == KEYS | {"leader": b"db1"}
    session = client.kv_get("leader").session
    assert session
    assert [lock.holder for lock in client.read(q.ListLocks(LOCK)).value.locks] == [session]
    (entry,) = client.read(q.ServiceHealth("postgres")).value.entries
    assert (entry.node.address, entry.node.meta) == (NODE.address, NODE.meta)
    assert (entry.service.service, entry.checks[0].check) == (NODE.services[0], NODE.checks[0])
    assert [(policy.name, policy.rules) for policy in client.read(q.ListPolicies()).value.policies] == [("web", POLICY)]
    assert [(token.accessor, token.policies) for token in client.read(q.ListTokens()).value.tokens] == [
        ("web-1", ("web",))
    ]
