"""`coordctl dev`: up in a moment, usable by others, and gone without a trace."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import dns.message
import dns.query
import pytest

from coordd.client import Client
from coordd.testing.programs import LocalProgram
from coordd_cli.dev import cluster as dev_cluster
from coordd_cli.render import Renderer
from tests.support.dev_ports import dev_ports, told_by
from tests.support.ports import own_ports
from tests.unit.cli.small_cluster import coordctl

GENEROUS_SECONDS = 60.0
"""It takes 1.5 s where nothing else runs; a test must bear a busy host."""


@pytest.mark.promised
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_dev(environment: dict[str, str], short_folder: Path, number: signal.Signals) -> None:
    process = subprocess.Popen(
        [sys.executable, "-m", "coordd_cli.main", "dev", "--output", "json", *dev_ports()],
        env={**environment, "TMPDIR": str(short_folder)},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        where = told_by(process)
        with Client(agent=where["agent"], timeout=GENEROUS_SECONDS) as client:
            assert client.kv_put("hello", b"world").ok
        host, port = where["dns"].split(":")
        question = dns.message.make_query("dev.node.coord", "A")
        answer = dns.query.udp(question, host, GENEROUS_SECONDS, int(port))
        assert [record.to_text() for record in answer.answer[0]] == ["127.0.0.1"]
        for option in (["--agent", where["agent"].removeprefix("ipc://")], ["--server", where["server"]]):
            assert coordctl(*option, "kv", "get", "hello", environment=environment).stdout == "world"
        process.send_signal(number)
        assert process.wait(GENEROUS_SECONDS) == 0
        assert os.listdir(short_folder) == []
    finally:
        process.kill()
        process.communicate()


def test_what_it_says_to_export_serves_a_shell_and_a_program(environment: dict[str, str], short_folder: Path) -> None:
    program = "from coordd.client import Client; Client.from_environment(timeout=60).kv_get('a')"
    process = subprocess.Popen(
        [sys.executable, "-m", "coordd_cli.main", "dev", *dev_ports()],
        env={**environment, "TMPDIR": str(short_folder)},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        said, export = ("; ".join(map(str.strip, iter(process.stdout.readline, "\n"))) for _ in range(2))
        assert "everything is allowed" in said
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
                timeout=60,
            )
            assert done.returncode == 0, (options, done.stderr)
            assert "-c" not in options or not done.stderr, options
        process.terminate()
        assert process.wait(GENEROUS_SECONDS) == 0
    finally:
        process.kill()
        process.communicate()


def test_a_server_that_dies_ends_it_with_its_last_words(environment: dict[str, str], short_folder: Path) -> None:
    process = subprocess.Popen(
        [sys.executable, "-m", "coordd_cli.main", "dev", *dev_ports()],
        env={**environment, "TMPDIR": str(short_folder)},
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
        _, errors = process.communicate(timeout=GENEROUS_SECONDS)
        assert (process.returncode, "server ended with signal 9" in errors) == (1, True), errors
        assert os.listdir(short_folder) == []
    finally:
        process.kill()
        process.communicate()


@pytest.mark.parametrize(
    ("domain", "host", "node"),
    [("consul", "build-7", "build-7"), ("consul", "build_7", "dev"), ("coord", "build-7", "dev")],
)
def test_node_has_the_host_name_for_users_coming_from_consul(
    domain: str, host: str, node: str, short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    options = dev_cluster.DevOptions(1, 2, domain=domain, raft_port=3, client_port=4)
    place = dev_cluster._place(short_folder, options)
    assert (place.agent.name, place.server.name) == (node, node)
    place.server.name = "first"
    dev_cluster._configure_agent(place, options)
    dev_cluster._configure_server(place, options)
    monkeypatch.setattr(socket, "gethostname", lambda: "renamed")
    place = dev_cluster._place(short_folder, options)
    assert (place.agent.name, place.server.name) == (node, "first")


@pytest.mark.parametrize("choice", ["server", "dns", "http", "etcd"])
def test_a_port_that_is_taken_meanwhile_is_exchanged(
    choice: str, short_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chosen: list[str] = []
    with socket.create_server(("127.0.0.1", 0)) as other:

        def choose(count: int, preferred: list[int]) -> list[int]:
            names = {dev_cluster.DNS_PORT: "dns", dev_cluster.HTTP_PORT: "http", dev_cluster.ETCD_PORT: "etcd"}
            chosen.append(names.get(preferred[0], "server"))
            found = own_ports(count)
            first = chosen[-1] == choice and chosen.count(choice) == 1
            return [other.getsockname()[1], *found[1:]] if first else found

        monkeypatch.setattr(dev_cluster, "free_ports", choose)
        running: list[LocalProgram] = []
        try:
            place = dev_cluster._start_both(short_folder, dev_cluster.DevOptions(), running)
            with Client(agent=f"ipc://{place.agent.socket}", timeout=GENEROUS_SECONDS) as client:
                assert client.kv_put("hello", b"world").ok
            assert chosen.count(choice) == 2
        finally:
            dev_cluster._end(running)


@pytest.mark.needs("mounts", "ip")
def test_dev_on_a_host_with_ipv6_alone(environment: dict[str, str], short_folder: Path) -> None:
    """In a network of its own, whose loopback has lost its other address."""
    alone = 'ip link set lo up && ip address del 127.0.0.1/8 dev lo && exec "$@"'
    process = subprocess.Popen(
        [
            "unshare",
            "--net",
            "sh",
            "-c",
            alone,
            "sh",
            sys.executable,
            "-m",
            "coordd_cli.main",
            "dev",
            "--output",
            "json",
        ],
        env={**environment, "TMPDIR": str(short_folder)},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        where = told_by(process)
        assert where["server"].startswith("[::1]:")
        with Client(agent=where["agent"], timeout=GENEROUS_SECONDS) as client:
            assert client.kv_put("hello", b"world").ok
        process.send_signal(signal.SIGTERM)
        assert process.wait(GENEROUS_SECONDS) == 0
    finally:
        process.kill()
        process.communicate()


def test_without_protobuf_etcds_api_is_off_and_that_is_said(
    short_folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(dev_cluster, "find_spec", lambda name: None)
    options = dev_cluster.DevOptions(1, 2, raft_port=3, client_port=4)
    place = dev_cluster._place(short_folder, options)
    assert not place.etcd
    dev_cluster._announce(Renderer("table"), place, options)
    assert "etcd's API is off: it needs the package protobuf" in capsys.readouterr().out
