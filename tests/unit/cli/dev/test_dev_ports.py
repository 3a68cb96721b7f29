"""`coordctl dev` at ports that its options name."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.errors import ConfigError
from coordd_cli.dev import cluster as dev_cluster
from tests.support.dev_ports import dev_ports, told_by
from tests.unit.cli.small_cluster import coordctl


@contextmanager
def dev(environment: dict[str, str], directory: Path, *options: str) -> Iterator[dict[str, str]]:
    """It runs. Gives what it says of itself."""
    with subprocess.Popen(
        [sys.executable, "-m", "coordd_cli.main", "dev", "-o", "json", "--data-dir", str(directory), *options],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield told_by(process)
        finally:
            process.terminate()


def test_all_its_ports_can_be_chosen(environment: dict[str, str], short_folder: Path) -> None:
    options = dev_ports()
    raft, client, dns, http, etcd = options[1::2]
    with dev(environment, short_folder, *options) as where:
        assert (where["dns"], where["http"]) == (f"127.0.0.1:{dns}", f"http://127.0.0.1:{http}")
        assert where["etcd"] == f"127.0.0.1:{etcd}"
        assert where["server"].startswith(f"127.0.0.1:{client}@")
        assert f'"127.0.0.1:{raft}"' in (short_folder / "server.toml").read_text()
        with Client(agent=where["agent"], timeout=60) as connected:
            assert connected.kv_put("hello", b"world").ok


def test_data_dir_with_bootstrapped_acls_can_be_reused(environment: dict[str, str], short_folder: Path) -> None:
    options = dev_ports()
    with dev(environment, short_folder, *options) as where:
        done = coordctl("--server", where["server"], "acl", "bootstrap", "-o", "json", environment=environment)
        secret = json.loads(done.stdout)["secret"]
    refused = coordctl("dev", "--data-dir", str(short_folder), *options, environment=environment)
    assert (refused.returncode, "start it once with --acl and a management token" in refused.stderr) == (2, True)
    with dev(environment | {"COORD_TOKEN": secret}, short_folder, "--acl", *options):
        pass
    with dev(environment, short_folder, *options):
        pass


def test_cluster_in_a_data_dir_keeps_its_ports(short_folder: Path) -> None:
    options = dev_cluster.DevOptions(1, 2, raft_port=3, client_port=4)
    place = dev_cluster._place(short_folder, options)
    dev_cluster._configure_server(place, options)
    again = dev_cluster._place(short_folder, dev_cluster.DevOptions(1, 2))
    assert again.server.ports == (3, 4)
    with pytest.raises(ConfigError, match=r"--client-port 5: the cluster in .* keeps its port 4"):
        dev_cluster._place(short_folder, dev_cluster.DevOptions(1, 2, client_port=5))
