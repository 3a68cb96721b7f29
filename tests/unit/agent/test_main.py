"""`coordd-agent` as a real process without servers: exit codes, restarts and signals."""

import hashlib
import http.client
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import dns.message
import dns.query
import dns.rcode
import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.local import CheckSpec, DeregisterService, RegisterService, SetMaintenance, UpdateTtlCheck
from coordd_agent.main import main
from coordd_cli.access.certificates import create_authority, create_certificate
from tests.support.pipes import full_pipe
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.agent.support.processes import HOST, AgentProcess

pytestmark = pytest.mark.processes

WEB = ServiceDefinition("web", "web", port=80)


@pytest.fixture
def agent(tmp_path: Path) -> AgentProcess:
    port, unused_port = own_ports(2)
    return AgentProcess(tmp_path, port, unused_port)


def digest(directory: Path) -> dict[str, str]:
    files = sorted(path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def test_dns_and_http_listen_on_all_configured_addresses(agent: AgentProcess) -> None:
    (port,) = own_ports(1)
    text = agent.config.read_text().replace('[http]\naddress = ""', f'[http]\naddress = "{HOST}:{port}"')
    text = text.replace(
        "[dns]", f'more_addresses = ["127.0.0.2:{port}"]\n[dns]\nmore_addresses = ["127.0.0.2:{agent.port}"]'
    )
    agent.config.write_text(text)
    agent.first = "import coordd_agent.consul.caller as caller; caller.REQUEST_S = 0.5"
    with agent.running():
        query = dns.message.make_query("web.service.coord", "A")
        for host in (HOST, "127.0.0.2"):
            assert dns.query.udp(query, host, port=agent.port, timeout=60).rcode() == dns.rcode.SERVFAIL
            connection = http.client.HTTPConnection(host, port, timeout=60)
            connection.request("GET", "/v1/status/leader")
            assert connection.getresponse().status == 500  # no leader
            connection.close()
        assert agent.metrics()["dns_address"] == f"{HOST}:{agent.port}"


@pytest.mark.needs("mounts", "ip", "setpriv")
def test_additional_addresses_are_served_once_they_appear(tmp_path: Path) -> None:
    command = ["unshare", "--net", sys.executable, "-m", "tests.unit.agent.support.late_addresses", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("key", ["address", "more_addresses"])
@pytest.mark.parametrize("table", ["dns", "http", "http.tls"])
def test_address_in_use_is_reported_with_its_setting(agent: AgentProcess, table: str, key: str) -> None:
    authority = create_authority(agent.directory, "ca", 30)
    files = create_certificate(authority, agent.directory, "h1", 30, ["localhost"], [], client=False)
    text, ports = agent.config.read_text().partition("[http]")[0], {}
    for name, port in zip(("dns", "http", "http.tls"), own_ports(3), strict=True):
        text += f'[{name}]\naddress = "{HOST}:{port}"\nmore_addresses = ["127.0.0.2:{port}"]\n'
        ports[name] = port
    agent.config.write_text(f'{text}cert_file = "{files.certificate}"\nkey_file = "{files.key}"\n')
    host = HOST if key == "address" else "127.0.0.2"
    with socket.create_server((host, ports[table])):
        assert agent.fail() == (4, f"{table}.{key} {host}:{ports[table]} can't be used: address already in use")


def test_agent_runs_without_servers(agent: AgentProcess) -> None:
    agent.fork = False  # its memory is measured
    with agent.running() as process:
        query = dns.message.make_query("web.service.coord", "A")
        assert dns.query.udp(query, HOST, port=agent.port, timeout=60).rcode() == dns.rcode.SERVFAIL
        assert dns.query.tcp(query, HOST, port=agent.port, timeout=60).rcode() == dns.rcode.SERVFAIL
        reply = agent.ask(
            RegisterService(WEB, (CheckSpec(ttl_ms=600_000), CheckSpec(tcp=f"{HOST}:{agent.port}", interval_ms=100)))
        )
        assert reply.index == 0
        assert reply.text
        agent.ask(UpdateTtlCheck("service:web", "passing", "fine"))
        wait_for(lambda: agent.checks() == {"service:web": "passing", "service:web:2": "passing"})
        agent.ask(SetMaintenance("web", "new disk"))
        assert agent.checks()["_service_maintenance:web"] == "critical"
        agent.ask(SetMaintenance("web"))
        wait_for(lambda: agent.checks() == {"service:web": "passing", "service:web:2": "passing"})
        metrics = agent.metrics()
        assert metrics["kind"] == "agent"
        assert metrics["dns_address"] == f"{HOST}:{agent.port}"
        assert metrics["servers_connected"] is False
        assert metrics["dns_servfail"] == 2
        assert metrics["memory_bytes"] < 80 * 1024 * 1024
        process.send_signal(signal.SIGTERM)
        assert process.wait(timeout=TIMEOUT_S) == 0
    assert not agent.socket.exists()
    assert not [line for line in agent.lines() if line["level"] == "error"]


def test_unread_log_blocks_nothing(agent: AgentProcess) -> None:
    with full_pipe() as (_, writing):
        process = subprocess.Popen(agent.command(), stderr=writing)
        try:
            wait_for(agent.socket.exists)
            for _ in range(3):
                process.send_signal(signal.SIGHUP)
                agent.ask(RegisterService(WEB, ()))
            assert agent.services() == {"web"}
            process.send_signal(signal.SIGTERM)
            assert process.wait(timeout=TIMEOUT_S) == 0
        finally:
            process.kill()
            process.wait()


def test_registrations_survive_a_kill(agent: AgentProcess) -> None:
    with agent.running() as process:
        agent.ask(RegisterService(WEB, (CheckSpec(ttl_ms=600_000),)))
        agent.ask(RegisterService(ServiceDefinition("db", "db"), ()))
        agent.ask(DeregisterService("db"))
        agent.ask(UpdateTtlCheck("service:web", "warning", "so so"))
        saved = agent.directory / "data" / "ttl-reports.json"
        wait_for(lambda: saved.exists() and b"so so" in saved.read_bytes())
        node_id = (agent.directory / "data" / "node-id").read_text()
        process.kill()
        process.wait()
    with agent.running():
        assert agent.services() == {"web"}
        assert agent.checks() == {"service:web": "warning"}
        assert (agent.directory / "data" / "node-id").read_text() == node_id


def test_sighup_reloads_service_files_and_ignores_invalid_ones(agent: AgentProcess) -> None:
    file = agent.directory / "services.d" / "web.toml"
    with agent.running() as process:
        file.write_text('[[services]]\nname = "web"\n')
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: agent.services() == {"web"})
        file.write_text('[[services]]\nname = "other"\nprot = 1\n')
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: any("not reloaded" in line["event"] for line in agent.lines()))
        assert agent.services() == {"web"}
        file.unlink()
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: agent.services() == set())


def test_sighup_reloads_dns_settings(agent: AgentProcess) -> None:
    def ttl() -> int:
        query = dns.message.make_query("0a000001.addr.coord", "A")
        return dns.query.udp(query, HOST, port=agent.port, timeout=60).answer[0].ttl

    started = agent.config.read_text()
    with agent.running() as process:
        assert ttl() == 0
        agent.config.write_text(f"{started}node_ttl_s = 7\n".replace('node = "h1"', 'node = "h2"'))
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: ttl() == 7)
        restart = "changed in the file, but used only after a restart: node"
        wait_for(lambda: any((line["level"], line["event"]) == ("warning", restart) for line in agent.lines()))
        agent.config.write_text(f"{started}node_ttl_s = -1\n")
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: any("not reloaded" in line["event"] for line in agent.lines()))
        assert ttl() == 7
        agent.config.write_text(f"{started}recursors = ['::1%no interface']\n")
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: process.poll() or any("dns.recursors" in line["event"] for line in agent.lines()))
        assert process.poll() is None
        agent.config.write_text(
            f"{started}node_ttl_s = 8\n[audit]\nfile = 'none/audit.log'\n"
        )  # an agent would not start with this
        process.send_signal(signal.SIGHUP)
        wait_for(lambda: any("audit.file" in line["event"] for line in agent.lines()))
        assert ttl() == 7


def test_second_agent_reports_what_is_in_use(agent: AgentProcess, tmp_path: Path) -> None:
    with agent.running():
        code, message = agent.fail()
        assert (code, message) == (4, f"dns.address {HOST}:{agent.port} can't be used: address already in use")
        text = agent.config.read_text()
        agent.config.write_text(text.replace(f"{HOST}:{agent.port}", f"{HOST}:{own_ports(1)[0]}"))
        before = digest(tmp_path / "data")
        assert agent.fail() == (4, f"data directory {tmp_path / 'data'} belongs to another running agent")
        assert digest(tmp_path / "data") == before
        agent.config.write_text(agent.config.read_text().replace('"data"', '"data2"'))
        code, message = agent.fail()
        assert code == 4
        assert str(agent.socket) in message


@pytest.mark.parametrize(
    ("change", "code", "complaint"),
    [
        (("node =", "nod ="), 2, "nod is not a known setting; the nearest is node"),
        (('services_dir = "services.d"', 'services_dir = "gone"'), 2, "can't be read: no such file or directory"),
        (('services_dir = "services.d"', 'token_file = "gone"'), 2, "token_file"),
        (("public_key = '''", "public_key = '''x"), 2, "servers[0].public_key"),
    ],
)
def test_invalid_configuration_exits_without_creating_data(
    agent: AgentProcess, change: tuple[str, str], code: int, complaint: str
) -> None:
    agent.config.write_text(agent.config.read_text().replace(*change))
    exit_code, message = agent.fail()
    assert exit_code == code
    assert complaint in message
    assert not (agent.directory / "data").exists()


@pytest.mark.parametrize(
    "lines",
    [
        'token_file = "mnt/token"',
        'join = ["127.0.0.1:1"]\nsecret_file = "mnt/secret"',
        '[audit]\nfile = "mnt/audit.log"',
        '[etcd]\ntls = true\n[http.tls]\ncert_file = "mnt/cert.pem"\nkey_file = "mnt/key.pem"',
    ],
)
def test_missing_file_lets_systemd_restart_an_agent_that_has_run(agent: AgentProcess, lines: str) -> None:
    working = agent.config.read_text()
    agent.config.write_text(working + lines if lines.startswith("[") else f"{lines}\n{working}")
    assert agent.fail()[0] == 2
    (agent.directory / "data").mkdir(exist_ok=True)
    (agent.directory / "data" / "runs").write_text("an-earlier-run\n")
    code, message = agent.fail()
    assert (code, "mnt/" in message, "mount its file system" in message) == (4, True, True)


@pytest.mark.parametrize("setting", ["dns.address", "http.address", "http.tls.address", "etcd.address"])
def test_missing_address_lets_systemd_restart_the_agent(agent: AgentProcess, certificate: Path, setting: str) -> None:
    absent = "192.0.2.1:8500"
    files = f'cert_file = "{certificate}"\nkey_file = "{certificate.with_name("key.pem")}"\n'
    text = agent.config.read_text()
    texts = {
        "dns.address": text.replace(f"{HOST}:{agent.port}", absent),
        "http.address": text.replace('address = ""', f'address = "{absent}"'),
        "http.tls.address": f'{text}[http.tls]\naddress = "{absent}"\n{files}',
        "etcd.address": f'{text}[etcd]\naddress = "{absent}"\n',
    }
    agent.config.write_text(texts[setting])
    code, message = agent.fail()
    assert (code, absent in message) == (4, True)


def test_corrupt_registrations_stop_the_agent_and_stay_unchanged(agent: AgentProcess) -> None:
    data = agent.directory / "data"
    data.mkdir()
    (data / "services.json").write_text("{")
    (data / "node-id").write_text("id")
    (data / "lock").touch()
    before = digest(data)
    code, message = agent.fail()
    assert code == 3
    assert "can't be read" in message
    assert digest(data) == before


@pytest.mark.needs("root")
def test_inaccessible_data_directory_exits_with_3(agent: AgentProcess) -> None:
    with tempfile.TemporaryDirectory() as name:
        # Other users can't enter pytest's directories.
        Path(name).chmod(0o755)
        data = Path(name) / "data"
        data.mkdir(mode=0o700)
        config = Path(name) / "agent.toml"
        text = agent.config.read_text().replace('"data"', f'"{data}"')
        config.write_text(text.replace('services_dir = "services.d"\n', ""))
        # The interpreter's files may be unreadable for that user, so import the modules first.
        # tomllib imports a part of itself when it parses a number.
        loaded = "import os, shutil, sys, tomllib, coordd_agent.agent, uvloop; from coordd_agent.main import main; "
        code = loaded + "tomllib.loads('number = 1.5'); os.setuid(65534); sys.exit(main())"
        command = [sys.executable, "-c", code, "--config", str(config)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 3, done.stderr
    assert f"data directory {data} can't be used: permission denied" in done.stderr


def test_version_flag_prints_the_version(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["--version"])
    assert ended.value.code == 0
    assert capsys.readouterr().out.startswith("coordd-agent ")
