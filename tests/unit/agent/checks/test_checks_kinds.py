"""UDP, gRPC, HTTP/2, script, systemd and host checks, against real targets on this host."""

import asyncio
import contextlib
import io
import os
import shutil
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import uvloop
from hpack import Encoder
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, PingFrame, SettingsFrame

from coordd.messages.check import CheckSpec
from coordd.processes import cgroup
from coordd.services.check_kinds import KINDS, limits_of
from coordd_agent.checks.host import apply_thresholds, disk, listener, load, memory, process
from coordd_agent.checks.http2 import grpc, h2ping
from coordd_agent.checks.network import Network, udp
from coordd_agent.checks.programs import script, systemd
from coordd_agent.checks.schedule import shorten
from coordd_agent.services.runner import Probe, probe_of
from tests.support.check_targets import Handler, answering, listening, refusing
from tests.support.ports import own_ports
from tests.support.waiting import eventually, wait_for
from tests.unit.agent.checks.recorded_programs import DOCKER, SYSTEMCTL, write_program

NETWORK = Network(allow_link_local=False)


def test_each_periodic_check_kind_has_a_probe() -> None:
    assert all(callable(probe_of(kind)) for kind in KINDS if kind.repeated)


# --- UDP --------------------------------------------------------------------------------------------------------------


class Echo(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.heard: list[bytes] = []
        self.transport: asyncio.DatagramTransport

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.heard.append(data)
        self.transport.sendto(data, addr)


async def test_udp_check_passes_on_a_reply() -> None:
    transport, echo = await asyncio.get_running_loop().create_datagram_endpoint(Echo, ("127.0.0.1", 0))
    port = transport.get_extra_info("sockname")[1]
    assert await udp(CheckSpec(udp=f"127.0.0.1:{port}", body="ping"), NETWORK) == (
        "passing",
        f"UDP connect 127.0.0.1:{port}: Success",
    )
    assert echo.heard == [b"ping"]
    transport.close()


@pytest.mark.processes
async def test_udp_passes_in_silence_and_is_critical_when_refused() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        spec = CheckSpec(udp=f"127.0.0.1:{silent.getsockname()[1]}", timeout_ms=600_000)
        async with asyncio.timeout(60):
            assert (await udp(spec, NETWORK)).status == "passing"
    refused = r"127\.0\.0\.1:\d+: connection refused"
    with refusing(kind=socket.SOCK_DGRAM) as port, pytest.raises(ConnectionRefusedError, match=refused):
        await udp(CheckSpec(udp=f"127.0.0.1:{port}"), NETWORK)


# --- gRPC and HTTP/2 --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("service", "status", "output"),
    [
        ("", "passing", "success"),
        ("/well", "passing", "success"),
        ("/" + "n" * 300, "passing", "success"),
        ("/ill", "critical", "NOT_SERVING"),
        ("/absent", "critical", "rpc error: code = NotFound desc = "),
    ],
)
async def test_grpc_health(health_server: str, service: str, status: str, output: str) -> None:
    target = health_server + service
    assert await grpc(CheckSpec(grpc=target), NETWORK) == (status, f"gRPC check {target}: {output}")


async def test_http2_ping(health_server: str) -> None:
    assert await h2ping(CheckSpec(h2ping=health_server), NETWORK) == ("passing", "HTTP2 ping was successful")


@pytest.mark.parametrize("kind", [grpc, h2ping])
async def test_http2_checks_fail_against_http1(kind: Probe) -> None:
    async with listening(answering("400 Bad Request")) as port:
        target = f"127.0.0.1:{port}"
        with pytest.raises(Exception, match=r"(?i)frame|preamble|closed"):
            await kind(CheckSpec(grpc=target, h2ping=target), NETWORK)


def sending_goaway(last: int, *answer: Frame, pause: float = 0.0) -> Handler:
    """Return a handler that sends GOAWAY with the last stream id `last`, and then these frames."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        writer.write(SettingsFrame(0).serialize() + GoAwayFrame(0, last, additional_data=b"max_age").serialize())
        await asyncio.sleep(pause)
        writer.write(b"".join(frame.serialize() for frame in answer))
        await writer.drain()

    return handle


def serving_response() -> tuple[Frame, ...]:
    """Return the frames of a SERVING response on stream 1."""
    encoder = Encoder()
    headers = encoder.encode([(":status", "200"), ("content-type", "application/grpc")])
    trailers = encoder.encode([("grpc-status", "0")])
    return (
        HeadersFrame(1, headers, flags=["END_HEADERS"]),
        DataFrame(1, b"\0\0\0\0\2\x08\x01"),
        HeadersFrame(1, trailers, flags=["END_HEADERS", "END_STREAM"]),
    )


@pytest.mark.parametrize("pause", [0.0, 0.05])
@pytest.mark.parametrize("last", [1, (1 << 31) - 1])
async def test_response_after_goaway_counts(pause: float, last: int) -> None:
    async with listening(sending_goaway(last, *serving_response(), pause=pause)) as port:
        outcome = await grpc(CheckSpec(grpc=f"127.0.0.1:{port}"), NETWORK)
    assert outcome.status == "passing"
    async with listening(sending_goaway(0, PingFrame(0, b"checking", flags=["ACK"]), pause=pause)) as port:
        assert (await h2ping(CheckSpec(h2ping=f"127.0.0.1:{port}"), NETWORK)).status == "passing"


async def test_goaway_without_a_response_fails() -> None:
    for last, answer in ((0, serving_response()), (1, ())):
        async with listening(sending_goaway(last, *answer)) as port:
            with pytest.raises(ConnectionError, match="the server ended the connection: error 0"):
                await grpc(CheckSpec(grpc=f"127.0.0.1:{port}"), NETWORK)


NGINX = """
daemon off; master_process off; pid {directory}/pid; error_log stderr;
events {{}}
http {{
  access_log off;
  server {{ listen 127.0.0.1:{port} ssl http2; ssl_certificate {cert}; ssl_certificate_key {key}; }}
}}
"""


@pytest.fixture
def nginx(tmp_path: Path, certificate: Path) -> Iterator[str]:
    """Start nginx with HTTP/2 over TLS, and return its address."""
    (port,) = own_ports(1)
    config = tmp_path / "nginx.conf"
    files = {"cert": certificate, "key": certificate.with_name("key.pem")}
    config.write_text(NGINX.format(directory=tmp_path, port=port, **files))
    server = subprocess.Popen(["nginx", "-c", str(config), "-p", str(tmp_path)], stderr=subprocess.DEVNULL)
    yield f"127.0.0.1:{port}"
    server.terminate()
    server.wait()


@pytest.mark.processes
@pytest.mark.needs("nginx")
async def test_http2_ping_of_nginx_with_tls(nginx: str) -> None:
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(ConnectionRefusedError):
                spec = CheckSpec(h2ping=nginx, tls=True, tls_skip_verify=True)
                assert (await h2ping(spec, NETWORK)).status == "passing"
                break
            await asyncio.sleep(0.02)
    with pytest.raises(ssl.SSLCertVerificationError):
        await h2ping(CheckSpec(h2ping=nginx, tls=True), NETWORK)


# --- programs ---------------------------------------------------------------------------------------------------------


def shell(command: str) -> CheckSpec:
    return CheckSpec(script=("sh", "-c", command))


@pytest.mark.processes
@pytest.mark.parametrize(
    ("command", "status", "output"),
    [
        ("echo well", "passing", "well\n"),
        ("echo so-so >&2; exit 1", "warning", "so-so\n"),
        ("exit 2", "critical", "exit code 2"),
        ("kill -9 $$", "critical", "ended by signal 9"),
        ("seq 100000", "passing", "\n99999\n100000\n"),
        ("yes", "critical", "y\n"),
        ("set -e; echo well >/dev/stdout", "passing", "well\n"),
        ("echo down >/dev/stderr || exit 1; exit 2", "critical", "down\n"),
    ],
)
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_script_exit_code_sets_the_status(
    new_loop: Callable[[], asyncio.AbstractEventLoop], command: str, status: str, output: str
) -> None:
    with asyncio.Runner(loop_factory=new_loop) as runner:
        outcome = runner.run(script(shell(command), NETWORK))
    assert outcome.status == status
    assert outcome.output.endswith(output)
    assert len(outcome.output) < 5000
    assert outcome.output.startswith("Captured 4096 of ") == (command in ("yes", "seq 100000"))


@pytest.mark.processes
@pytest.mark.parametrize("command", ["seq 100000", "yes é | head -n 9000", r"head -c 9000 /dev/zero | tr '\0' '\377'"])
async def test_long_script_output_keeps_its_last_line(command: str) -> None:
    output = shorten((await script(shell(f"{command}; echo the reason"), NETWORK)).output)
    assert output.startswith("Captured ")
    assert output.endswith("the reason\n")
    assert len(output.encode()) <= 4096


@pytest.mark.processes
def test_script_closes_each_descriptor_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A second close would hit any descriptor that another thread has opened in between."""
    errors: list[OSError] = []

    class File(io.FileIO):
        def close(self) -> None:
            try:
                super().close()
            except OSError as error:  # uvloop would ignore it
                errors.append(error)

    monkeypatch.setattr(io, "FileIO", File)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(script(shell("true"), NETWORK))
        descriptors = psutil.Process().num_fds()
        runner.run(script(shell("true"), NETWORK))
        with pytest.raises(FileNotFoundError):
            runner.run(script(CheckSpec(script=("/no/such/program",)), NETWORK))
        assert psutil.Process().num_fds() <= descriptors
    assert not errors


def has_ended(process: int) -> bool:
    try:
        return psutil.Process(process).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.processes
async def test_script_cancelled_while_starting_leaves_no_process(tmp_path: Path) -> None:
    path = tmp_path / "pid"
    known = set(psutil.Process().children())
    probe = asyncio.create_task(
        script(shell(f"sleep 1000 & echo $! > {path}.new; mv {path}.new {path}; wait"), NETWORK)
    )
    while set(psutil.Process().children()) <= known:  # noqa: ASYNC110  one turn of the loop at a time
        await asyncio.sleep(0)
    wait_for(path.exists)  # blocks the event loop
    probe.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await probe
    child = int(path.read_text())
    await eventually(lambda: has_ended(child))


@pytest.mark.processes
@pytest.mark.parametrize("end", ["exit 0", "wait"])
async def test_child_processes_of_a_script_are_killed(end: str, tmp_path: Path) -> None:
    path = tmp_path / "pid"
    command = f"sleep 1000 & echo $! > {path}.new; mv {path}.new {path}; {end}"
    probe = asyncio.create_task(script(shell(command), NETWORK))
    await eventually(path.exists)
    if end == "wait":
        probe.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await probe
    else:
        assert (await probe).status == "passing"
    child = int(path.read_text())
    await eventually(lambda: has_ended(child))


@pytest.mark.processes
@pytest.mark.parametrize(("program", "kind"), [("/no/such/program", FileNotFoundError), (os.devnull, PermissionError)])
def test_script_that_cannot_start_is_named(program: str, kind: type[OSError]) -> None:
    with pytest.raises(kind, match=f"can't run {program}: "):
        uvloop.run(script(CheckSpec(script=(program,)), NETWORK))


@pytest.mark.processes
@pytest.mark.parametrize("situation", DOCKER)
async def test_docker_check_is_critical_unless_its_container_runs(
    situation: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`docker exec` also exits with 1 if it can't run the command, which would only be a warning."""
    write_program(tmp_path / "docker", DOCKER[situation])
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    status = "passing" if "check passes" in situation else "warning" if "check warns" in situation else "critical"
    assert (await script(CheckSpec(script=("docker", "exec", "c1", "check")), NETWORK)).status == status


@pytest.mark.processes
@pytest.mark.parametrize(
    ("unit", "status", "output"),
    [
        ("running", "passing", "running: active (running)"),
        ("oneshot", "passing", "oneshot: active (exited)"),
        ("reloading", "passing", "reloading: reloading (reload)"),
        ("masked-while-running", "passing", "masked-while-running: active (running)"),
        ("deleted-while-running", "passing", "deleted-while-running: active (running)"),
        ("starting", "critical", "starting: activating (start-pre)"),
        ("crashing", "critical", "crashing: activating (auto-restart)"),
        ("stopping", "critical", "stopping: deactivating (stop)"),
        ("stopped", "critical", "stopped: inactive (dead)"),
        ("failed", "critical", "failed: failed (failed)"),
        ("invalid", "critical", "invalid: inactive (dead)"),
        ("masked", "critical", "masked: inactive (dead)"),
        ("absent", "critical", "absent: there is no such unit"),
        ("tpl@", "critical", "systemctl show failed: Failed to get properties: Unit name tpl@.service is neither"),
        ("no-systemd", "critical", "systemctl show failed: System has not been booted with systemd"),
    ],
)
async def test_systemd_unit_must_be_active(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unit: str, status: str, output: str
) -> None:
    write_program(tmp_path / "systemctl", SYSTEMCTL)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    outcome = await systemd(CheckSpec(unit=unit), NETWORK)
    assert (outcome.status, outcome.output[: len(output)]) == (status, output)


# --- this host --------------------------------------------------------------------------------------------------------


@pytest.mark.processes
def test_process_check_counts_live_processes_by_name(tmp_path: Path) -> None:
    name = f"one-{os.getpid()}"  # unique among concurrent runs
    program = tmp_path / name
    program.symlink_to(shutil.which("sleep") or "")

    def look() -> tuple[str, str]:
        return asyncio.run(process(CheckSpec(process=name), Network(allow_link_local=False)))

    assert look() == ("critical", f"0 processes are named {name}")
    running = subprocess.Popen([program, "100"])
    assert look() == ("passing", f"1 processes are named {name}")
    running.kill()
    os.waitid(os.P_PID, running.pid, os.WEXITED | os.WNOWAIT)
    assert look()[0] == "critical", "a zombie does not count"
    running.wait()

    code = (
        "import ctypes, pathlib, threading, time\n"
        f"pathlib.Path('/proc/self/comm').write_text({name!r})\n"
        "threading.Thread(target=time.sleep, args=(600,)).start()\n"
        "ctypes.CDLL(None).pthread_exit(None)"
    )
    with subprocess.Popen([sys.executable, "-c", code]) as threaded:
        try:
            wait_for(lambda: psutil.Process(threaded.pid).status() == psutil.STATUS_ZOMBIE)
            assert look()[0] == "passing", "only the main thread has exited"
        finally:
            threaded.kill()


@pytest.mark.processes
@pytest.mark.parametrize(
    "first_line", ["", "#!/bin/sh", "#!/bin/sh -e"], ids=["binary", "script", "script with option"]
)
async def test_process_check_finds_a_long_name(first_line: str, tmp_path: Path) -> None:
    name = f"{os.getpid()}-with-a-long-name"
    program = tmp_path / name
    if first_line:
        program.write_text(f"{first_line}\nread line\n")
        program.chmod(0o700)
    else:
        program.symlink_to(shutil.which("sh") or "")
    running = await asyncio.create_subprocess_exec(program, stdin=subprocess.PIPE)
    try:
        await eventually(lambda: psutil.Process(running.pid).cmdline())
        assert await process(CheckSpec(process=name), NETWORK) == ("passing", f"1 processes are named {name}")
        assert (await process(CheckSpec(process=name + "2"), NETWORK)).status == "critical"
        if first_line:
            assert (await process(CheckSpec(process=name[:15]), NETWORK)).status == "passing"
    finally:
        running.kill()
        await running.wait()


async def test_check_recovers_after_a_thread_could_not_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    spec, network = CheckSpec(disk="/"), Network(allow_link_local=False)
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError):
            await disk(spec, network)
    async with asyncio.timeout(20):
        assert "% used" in (await disk(spec, network)).output


async def test_load_of_the_host_is_divided_by_the_cpus_of_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroup, "_text", lambda files, names: "50000 100000")
    monkeypatch.setattr(psutil, "cpu_count", lambda: 16)
    monkeypatch.setattr(psutil, "getloadavg", lambda: (4.0, 4.0, 4.0))
    assert await load(CheckSpec(load=True), NETWORK) == ("passing", "load: 4.00 on 16 CPUs")


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
async def test_listener_check_needs_an_open_port(protocol: str) -> None:
    with socket.socket(type=socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM) as service:
        (port,) = own_ports(1)
        service.bind(("127.0.0.1", port))
        spec = CheckSpec(listener=str(port) if protocol == "tcp" else f"{port}/udp")
        if protocol == "tcp":
            assert await listener(spec, NETWORK) == ("critical", f"port {port}/tcp: nothing listens")
            service.listen()
        assert await listener(spec, NETWORK) == ("passing", f"port {port}/{protocol}: open")
    assert (await listener(spec, NETWORK)).status == "critical"


async def test_host_metrics() -> None:
    usage = shutil.disk_usage("/")
    used = 100 * usage.used / (usage.used + usage.free)
    outcome = await disk(CheckSpec(disk="/", warning_above=0.001, critical_above=100), NETWORK)
    assert outcome.status == "warning"
    assert float(outcome.output.split()[1]) == pytest.approx(used, abs=1)
    assert (await memory(CheckSpec(memory=True), NETWORK)).output.startswith("memory: ")
    assert (await load(CheckSpec(load=True), NETWORK)).output.startswith("load: ")
    with pytest.raises(FileNotFoundError):
        await disk(CheckSpec(disk="/no/such/directory"), NETWORK)


def test_host_metric_is_compared_with_default_or_custom_thresholds() -> None:
    spec = CheckSpec(memory=True, critical_above=92.5)
    assert limits_of(spec) == (90, 92.5)
    assert [apply_thresholds(spec, percent, "x")[0] for percent in (90, 90.1, 92.5, 92.6)] == [
        "passing",
        "warning",
        "warning",
        "critical",
    ]
    assert apply_thresholds(spec, 99, "memory: 99 % used").output == "memory: 99 % used, more than 92.5 %"
