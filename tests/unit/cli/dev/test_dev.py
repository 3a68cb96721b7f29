"""`coordctl dev`: startup, use by other programs, and cleanup."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import dns.message
import dns.query
import pytest

from coordd.client import Client
from coordd.testing.programs import LocalProgram
from coordd_cli.core.render import Renderer
from coordd_cli.dev import cluster as dev_cluster
from coordd_cli.dev import servers as dev_servers
from tests.support.dev_ports import dev_ports, read_addresses
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import coordctl
from tests.unit.cli.support import COORDCTL

pytestmark = pytest.mark.processes


@pytest.mark.promised
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_dev_serves_clients_and_cleans_up_on_a_signal(
    environment: dict[str, str], short_dir: Path, number: signal.Signals
) -> None:
    process = subprocess.Popen(
        [*COORDCTL, "dev", "--output", "json", *dev_ports()],
        env={**environment, "TMPDIR": str(short_dir)},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        addresses = read_addresses(process)
        with Client(agent=addresses["agent"], timeout=TIMEOUT_S) as client:
            assert client.kv_put("hello", b"world").ok
        host, port = addresses["dns"].split(":")
        question = dns.message.make_query("dev.node.coord", "A")
        answer = dns.query.udp(question, host, TIMEOUT_S, int(port))
        assert [record.to_text() for record in answer.answer[0]] == ["127.0.0.1"]
        for option in (["--agent", addresses["agent"].removeprefix("ipc://")], ["--server", addresses["server"]]):
            assert coordctl(*option, "kv", "get", "hello", environment=environment).stdout == "world"
        process.send_signal(number)
        assert process.wait(TIMEOUT_S) == 0
        assert os.listdir(short_dir) == []
    finally:
        process.kill()
        process.communicate()


def test_printed_exports_work_for_the_cli_and_the_library(environment: dict[str, str], short_dir: Path) -> None:
    program = "from coordd.client import Client; Client.from_environment(timeout=60).kv_get('a')"
    process = subprocess.Popen(
        [*COORDCTL, "dev", *dev_ports()],
        env={**environment, "TMPDIR": str(short_dir)},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        intro, export = ("; ".join(map(str.strip, iter(process.stdout.readline, "\n"))) for _ in range(2))
        assert "everything is allowed" in intro
        assert "ETCDCTL_ENDPOINTS=127.0.0.1:" in export
        for options in (
            ["-m", "coordd_cli.main", "kv", "put", "a", "b"],
            ["-m", "coordd_cli.main", "sql", "SELECT key, version FROM kv"],
            ("-c", program),
        ):
            done = subprocess.run(
                ["sh", "-c", f'{export}; exec "$@"', "sh", sys.executable, *options],
                env=environment,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
            )
            assert done.returncode == 0, (options, done.stderr)
            assert "-c" not in options or not done.stderr, options
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0
    finally:
        process.kill()
        process.communicate()


def test_server_crash_is_reported_and_stops_dev(environment: dict[str, str], short_dir: Path) -> None:
    process = subprocess.Popen(
        [*COORDCTL, "dev", *dev_ports()],
        env={**environment, "TMPDIR": str(short_dir)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        assert any("Ctrl-C" in line for line in process.stdout)
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        server = next(int(pid) for pid in children if b"server.toml" in Path(f"/proc/{pid}/cmdline").read_bytes())
        os.kill(server, signal.SIGKILL)
        _, errors = process.communicate(timeout=TIMEOUT_S)
        assert (process.returncode, "server ended with signal 9" in errors) == (1, True), errors
        assert os.listdir(short_dir) == []
    finally:
        process.kill()
        process.communicate()


def test_second_signal_kills_the_programs(short_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    programs = [mock.Mock(LocalProgram), mock.Mock(LocalProgram)]
    programs[1].stop.side_effect = lambda timeout: signal.raise_signal(signal.SIGINT)

    def start(directory: Path, options: dev_cluster.DevOptions, running: list[LocalProgram]) -> None:
        running += programs
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(dev_cluster, "_start_both", start)
    dev_cluster.run(mock.Mock(Renderer), dev_cluster.DevOptions(data_dir=short_dir), verbose=False)
    assert [program.kill.call_count for program in programs] == [1, 1]


@pytest.mark.parametrize(
    ("domain", "host", "node"),
    [("consul", "build-7", "build-7"), ("consul", "build_7", "dev"), ("coord", "build-7", "dev")],
)
def test_node_has_the_host_name_for_users_coming_from_consul(
    domain: str, host: str, node: str, short_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    options = dev_cluster.DevOptions(1, 2, domain=domain, raft_port=3, client_port=4)
    place = dev_cluster._place(short_dir, options)
    assert (place.agent.name, place.server.name) == (node, node)
    place.server.name = "first"
    dev_cluster._configure_agent(place, options)
    dev_servers.configure(place.servers, options.datacenter)
    monkeypatch.setattr(socket, "gethostname", lambda: "renamed")
    place = dev_cluster._place(short_dir, options)
    assert (place.agent.name, place.server.name) == (node, "first")


@pytest.mark.parametrize("choice", ["server", "dns", "http", "etcd"])
def test_port_taken_after_its_selection_is_replaced(
    choice: str, short_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen: list[str] = []
    with socket.create_server(("127.0.0.1", 0)) as other:

        def choose(count: int, preferred: list[int]) -> list[int]:
            names = {dev_cluster.DNS_PORT: "dns", dev_cluster.HTTP_PORT: "http", dev_cluster.ETCD_PORT: "etcd"}
            chosen.append(names.get(preferred[0], "server"))
            ports = own_ports(count)
            first = chosen[-1] == choice and chosen.count(choice) == 1
            return [other.getsockname()[1], *ports[1:]] if first else ports

        monkeypatch.setattr(dev_cluster, "free_ports", choose)
        running: list[LocalProgram] = []
        try:
            place = dev_cluster._start_both(short_dir, dev_cluster.DevOptions(), running)
            with Client(agent=f"ipc://{place.agent.socket}", timeout=TIMEOUT_S) as client:
                assert client.kv_put("hello", b"world").ok
            assert chosen.count(choice) == 2
        finally:
            dev_cluster._end(running)


@pytest.mark.needs("mounts", "ip")
def test_dev_runs_on_an_ipv6_only_host(environment: dict[str, str], short_dir: Path) -> None:
    """The test uses a network namespace whose loopback interface has no IPv4 address."""
    alone = 'ip link set lo up && ip address del 127.0.0.1/8 dev lo && exec "$@"'
    process = subprocess.Popen(
        [
            "unshare",
            "--net",
            "sh",
            "-c",
            alone,
            "sh",
            *COORDCTL,
            "dev",
            "--output",
            "json",
        ],
        env={**environment, "TMPDIR": str(short_dir)},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        addresses = read_addresses(process)
        assert addresses["server"].startswith("[::1]:")
        with Client(agent=addresses["agent"], timeout=TIMEOUT_S) as client:
            assert client.kv_put("hello", b"world").ok
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 0
    finally:
        process.kill()
        process.communicate()


def test_missing_protobuf_disables_the_etcd_api_with_a_note(
    short_dir: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(dev_cluster, "find_spec", lambda name: None)
    options = dev_cluster.DevOptions(1, 2, raft_port=3, client_port=4)
    place = dev_cluster._place(short_dir, options)
    assert not place.etcd
    dev_cluster._announce(Renderer("table"), place, options)
    assert "etcd's API is off: it needs the extra `etcd`" in capsys.readouterr().out
