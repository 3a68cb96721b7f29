"""The rotation of the cluster secret, as in docs/cluster.md."""

from pathlib import Path

from coordd.client import Client
from coordd.transport.security import ClusterSecret
from tests.e2e.members.shared_secret import share_secret
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S


def test_client_with_both_keys_connects_before_and_after_the_rotation(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, 1) as cluster:
        (join,), old = share_secret(cluster, expect=1)
        port, text = join.rpartition(":")[2], ClusterSecret.generate()
        keys = old.pair.public, ClusterSecret(text).pair.public
        for _ in ("old secret", "new secret"):
            cluster.servers[0].start()
            for host in ("127.0.0.1", "localhost"):
                with Client([f"{host}:{port}@{key}" for key in keys], timeout=TIMEOUT_S) as client:
                    assert client.kv_put("a", b"").ok
            cluster.servers[0].stop()
            (tmp_path / "secret").write_text(text)
