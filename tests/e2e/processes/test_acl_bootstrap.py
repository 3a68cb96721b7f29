"""`coordctl acl bootstrap` in a cluster that already denies by default."""

from pathlib import Path

from coordd.messages.acl import AclConfigure
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import ServerCluster


def test_bootstrap_ignores_an_unknown_token_and_works_only_once(tmp_path: Path) -> None:
    unknown, root = tmp_path / "unknown", tmp_path / "root"
    unknown.touch(0o600)
    unknown.write_text("token-of-another-cluster")
    with ServerCluster(tmp_path / "cluster", count=1) as cluster:
        cluster.bootstrap()
        with cluster.client() as client:
            client.write(AclConfigure("deny"))
        run_coordctl(cluster, "--token-file", str(unknown), "acl", "bootstrap", "--out", str(root))
        run_coordctl(cluster, "--token-file", str(root), "kv", "put", "a", "1")
        again = coordctl(cluster, "--token-file", str(unknown), "acl", "bootstrap")
        assert again.returncode == 4
        assert "no longer allowed" in again.stderr
