"""Snapshots over Consul's API have the keys of all groups."""

import gzip
import io
import tarfile
import urllib.request
from functools import partial
from pathlib import Path

from tests.support.agents import AgentProcess, run_coordctl
from tests.support.group_cluster import GroupCluster


def test_consul_snapshot_saves_and_restores_the_keys_of_a_group(tmp_path: Path) -> None:
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()

        run = partial(run_coordctl, cluster)

        def snapshot(content: bytes | None = None) -> bytes:
            url = f"http://127.0.0.1:{agent.http_port}/v1/snapshot"
            request = urllib.request.Request(url, content, method="PUT" if content else "GET")
            with urllib.request.urlopen(request, timeout=120) as response:
                return bytes(response.read())

        run("kv", "put", "m/a", "1")
        run("group", "add", "g", "--prefix", "m/")
        with AgentProcess(cluster, "h1") as agent:
            agent.start()
            file = tmp_path / "consul.snap"
            file.write_bytes(snapshot())
            assert run("backup", "show", str(file), "m/a") == "1"
            run("kv", "put", "m/a", "2")
            snapshot(file.read_bytes())
            assert run("kv", "get", "m/a").strip() == "1"
    # Consul's CLI accepts only these files, and nothing after the end of the tar.
    unpacked = gzip.decompress(file.read_bytes())
    with tarfile.open(fileobj=io.BytesIO(unpacked)) as tar:
        assert tar.getnames() == ["meta.json", "state.bin", "SHA256SUMS"]
        assert len(unpacked) == tar.offset + 2 * tarfile.BLOCKSIZE
