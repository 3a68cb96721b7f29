"""The port options and `--data-dir` of `coordctl dev`."""

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from coordd.client import Client
from coordd.errors import ConfigError
from coordd.processes.children import ProcessError
from coordd_cli.dev import access as dev_access
from coordd_cli.dev import cluster as dev_cluster
from coordd_cli.dev import servers as dev_servers
from tests.support.dev_ports import dev_ports, read_addresses
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import coordctl
from tests.unit.cli.support import COORDCTL


@contextmanager
def dev(environment: dict[str, str], directory: Path, *options: str) -> Iterator[dict[str, str]]:
    """Run `coordctl dev`, and yield the addresses that it prints."""
    with subprocess.Popen(
        [*COORDCTL, "dev", "-o", "json", "--data-dir", str(directory), *options],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield read_addresses(process)
        finally:
            process.terminate()


@pytest.mark.processes
def test_all_ports_can_be_chosen(environment: dict[str, str], short_dir: Path) -> None:
    options = dev_ports()
    raft, client, dns, http, etcd = options[1::2]
    with dev(environment, short_dir, *options) as addresses:
        assert (addresses["dns"], addresses["http"]) == (f"127.0.0.1:{dns}", f"http://127.0.0.1:{http}")
        assert addresses["etcd"] == f"127.0.0.1:{etcd}"
        assert addresses["server"].startswith(f"127.0.0.1:{client}@")
        assert f'"127.0.0.1:{raft}"' in (short_dir / "server.toml").read_text()
        with Client(agent=addresses["agent"], timeout=TIMEOUT_S) as connected:
            assert connected.kv_put("hello", b"world").ok


@pytest.mark.extended
@pytest.mark.processes
def test_data_dir_with_bootstrapped_acls_can_be_reused(environment: dict[str, str], short_dir: Path) -> None:
    options = dev_ports()
    with dev(environment, short_dir, *options) as addresses:
        done = coordctl("--server", addresses["server"], "acl", "bootstrap", "-o", "json", environment=environment)
        secret = json.loads(done.stdout)["secret"]
    refused = coordctl("dev", "--data-dir", str(short_dir), *options, environment=environment)
    assert (refused.returncode, "start it once with --acl and a management token" in refused.stderr) == (2, True)
    with dev(environment | {"COORD_TOKEN": secret}, short_dir, "--acl", *options):
        pass
    with dev(environment, short_dir, *options):
        pass


def test_cluster_in_a_data_dir_keeps_its_ports(short_dir: Path) -> None:
    options = dev_cluster.DevOptions(1, 2, raft_port=3, client_port=4)
    place = dev_cluster._place(short_dir, options)
    dev_servers.configure(place.servers, options.datacenter)
    again = dev_cluster._place(short_dir, dev_cluster.DevOptions(1, 2))
    assert again.server.ports == (3, 4)
    with pytest.raises(ConfigError, match=r"--client-port 5: the cluster in .* keeps its port 4"):
        dev_cluster._place(short_dir, dev_cluster.DevOptions(1, 2, client_port=5))


@pytest.mark.parametrize(
    ("file", "content", "setting"),
    [
        ("agent.toml", "", "node"),
        ("server.toml", "", "raft_address"),
        ("server.toml", 'raft_address = "127.0.0.1:3"\nclient_address = "127.0.0.1:4"', "name"),
    ],
)
def test_incomplete_configuration_is_reported(short_dir: Path, file: str, content: str, setting: str) -> None:
    (short_dir / file).write_text(content)
    with pytest.raises(ConfigError, match=f"{file} has no `{setting}`"):
        dev_cluster._place(short_dir, dev_cluster.DevOptions(1, 2, etcd_port=0, raft_port=3, client_port=4))


@pytest.mark.processes
@pytest.mark.parametrize("own_file", ["server/main.py", "notes/main.py"])
def test_taken_port_deletes_no_file_of_the_user(environment: dict[str, str], short_dir: Path, own_file: str) -> None:
    (short_dir / own_file).parent.mkdir(0o700)
    (short_dir / own_file).write_text("code")
    options = dev_ports()
    with socket.create_server(("127.0.0.1", int(options[1]))):
        settings = dev_cluster.DevOptions(int(options[7]), int(options[5]), etcd_port=0, raft_port=int(options[1]))
        with (
            mock.patch.object(dev_cluster, "CLIENT_PORT", int(options[3])),
            pytest.raises(ProcessError, match="in use"),
        ):
            dev_cluster._start_both(short_dir, settings, [])
    assert (short_dir / own_file).read_text() == "code"
    with dev(environment, short_dir, *dev_ports()):  # the taken port is not kept
        pass


@pytest.mark.processes
def test_configuration_of_the_user_is_saved(environment: dict[str, str], short_dir: Path) -> None:
    (short_dir / "agent.toml").write_text('node = "web7"\n')
    options = dev_ports()
    for _ in range(2):
        with dev(environment, short_dir, *options):
            assert [file.read_text() for file in short_dir.glob("*.orig")] == ['node = "web7"\n']


def test_banner_explains_only_an_empty_dns_token(tmp_path: Path) -> None:
    file = dev_access.dns_token_file(tmp_path)
    assert not dev_access.lacks_dns_token(tmp_path)
    file.touch()
    assert dev_access.lacks_dns_token(tmp_path)
    file.write_text("secret")
    assert not dev_access.lacks_dns_token(tmp_path)
