"""coordctl uses the default HTTP address without settings only if `coordctl dev` listens there."""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from coordd.errors import TransportError
from coordd_cli.core import connect, dev_probe
from coordd_cli.core.settings import resolve
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.processes

DEV = b"HTTP/1.1 200 OK\r\nX-Coordd-Dev: 1\r\n\r\n"


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the directory that stands for the host's files."""
    for module in (connect, dev_probe):
        monkeypatch.setattr(module, "default_agent_socket", lambda environ: tmp_path / "agent.sock")
    monkeypatch.setattr(dev_probe, "AGENT", dev_probe.AGENT._replace(config=tmp_path / "agent.toml"))
    monkeypatch.setattr(dev_probe, "TIMEOUT_S", TIMEOUT_S)
    return tmp_path


@contextmanager
def listening(monkeypatch: pytest.MonkeyPatch, response: bytes) -> Iterator[list[bytes]]:
    """Answer at the default address without closing a connection, and yield the requests."""
    requests: list[bytes] = []

    def serve() -> None:
        with suppress(OSError):
            while True:
                with server.accept()[0] as connection:
                    requests.append(connection.recv(65536))
                    connection.sendall(response)
                    connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setattr(connect, "DEFAULT_HTTP", f"http://127.0.0.1:{server.getsockname()[1]}")
        threading.Thread(target=serve, daemon=True).start()
        yield requests
        server.shutdown(socket.SHUT_RDWR)


def link(host: Path, *, lasting: bool = False, **environ: str) -> connect.Link:
    resolved = resolve({}, {"COORD_TOKEN": "secret", **environ}, host / "coordctl.toml", host / "none")
    return connect.Link(resolved, lasting=lasting)


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 404 Not Found\r\n\r\n",
        b"HTTP/1.1 200 OK\r\n\r\n\r\nX-Coordd-Dev: 1\r\n",
        b"HTTP/1.1 301 Moved\r\nLocation: /dev\r\n\r\n",
        b"x" * 10_000,
        b"",
    ],
    ids=["consul", "body", "redirect", "endless", "silent"],
)
def test_other_program_gets_one_request_without_a_token(
    host: Path, monkeypatch: pytest.MonkeyPatch, response: bytes
) -> None:
    if not response:
        monkeypatch.setattr(dev_probe, "TIMEOUT_S", 0.2)
    with listening(monkeypatch, response) as requests, pytest.raises(TransportError, match="not `coordctl dev`"):
        link(host)
    assert len(requests) <= 1
    assert b"secret" not in b"".join(requests)


@pytest.mark.parametrize("lasting", [False, True])
def test_dev_is_used(host: Path, monkeypatch: pytest.MonkeyPatch, lasting: bool) -> None:
    with listening(monkeypatch, DEV), closing(link(host, lasting=lasting)) as connection:
        assert connection.is_over_http
        assert not connection.is_provisional


@pytest.mark.parametrize("sign", ["agent.sock", "agent.toml", "coordctl.toml", "COORD_AGENT"])
def test_configured_host_is_not_probed(host: Path, monkeypatch: pytest.MonkeyPatch, sign: str) -> None:
    (host / sign).write_text('token_file = "production.token"')
    environ = {sign: str(host / "other.sock")} if sign == "COORD_AGENT" else {}
    with listening(monkeypatch, DEV) as requests, pytest.raises(TransportError):
        link(host, **environ)
    assert requests == []


SAMPLES = """
ip link set lo up
mount -t tmpfs none /run
[ ! -d /etc/coordd ] || mount -t tmpfs none /etc/coordd
mkfifo pipe
coordctl dev "$@" > pipe &
trap 'kill $!; wait' EXIT
sed '/Ctrl-C/q' pipe | tee banner | sed -n 's/^    //p' > samples
. ./samples
"""


@pytest.mark.needs("root", "ip", "curl", "dig")
@pytest.mark.parametrize("options", [[], ["--acl"], ["--acl", "--initial-management", "first-secret"]], ids=len)
def test_printed_samples_work_without_an_address(short_dir: Path, options: list[str]) -> None:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["unshare", "--net", "--mount", "bash", "-ec", SAMPLES, "bash", *options],
        env={"PATH": path, "HOME": str(short_dir), "RESOLV_CONF": os.devnull, "COORD_TIMEOUT_S": "60"},
        cwd=short_dir,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == 0, done.stderr
    assert "COORD_AGENT" not in (short_dir / "banner").read_text()
    assert "world" in done.stdout
    assert "status: NOERROR" in done.stdout
