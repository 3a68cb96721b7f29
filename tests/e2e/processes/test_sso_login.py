"""`coordctl login` as a process, with real servers and agents. `tests/unit/cli/sso` has the provider's cases."""

import json
import os
import ssl
import subprocess
import sys
import termios
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

from tests.support import fork_server
from tests.support.agents import AgentProcess, run_coordctl
from tests.support.certificates import issue
from tests.support.cluster import ServerCluster
from tests.support.oidc_provider import CLIENT_ID, GROUP, MANY_GROUPS, NAME, oidc_provider
from tests.support.waiting import TIMEOUT_S, wait_for

_BROWSER = "import sys, urllib.request as r; r.build_opener(r.ProxyHandler({})).open(sys.argv[1])"
EXPIRED = "coordctl: your login has expired or was revoked\nLog in again: coordctl login\n"


class Site:
    """Servers and an agent with audit logs, and a provider whose person may write keys and take locks."""

    def __init__(self, stack: ExitStack, directory: Path, servers: int = 1, ttl: str = "8h") -> None:
        self.directory = directory
        self.provider = stack.enter_context(oidc_provider())
        self.cluster = cluster = stack.enter_context(ServerCluster(directory / "cluster", servers))
        for server in cluster.servers:
            audit = {"file": str(directory / f"{server.name}.audit")}
            server.configure(cluster.name, cluster.settings | {"servers": cluster.entries, "audit": audit})
        cluster.bootstrap()
        self.root_file = directory / "root"
        run_coordctl(cluster, "acl", "bootstrap", "--out", self.root_file)
        self.agent = stack.enter_context(AgentProcess(cluster, "a"))
        self.agent.configure(f'token_file = "{self.root_file}"\n[audit]\nfile = "{directory}/agent.audit"')
        self.agent.start()
        rules = {"key_prefix": {"": "write"}, "lock": {"job": "write"}, "session_prefix": {"": "write"}}
        self.admin("acl", "policy", "put", "work", json.dumps(rules | {"service": {"web": "write"}}))
        self.admin("acl", "sso", "setup", self.provider.url, "--client-id", CLIENT_ID, "--ttl", ttl)
        self.admin("acl", "sso", "allow", GROUP, "--policy", "work")
        (directory / "browser.py").write_text(_BROWSER)

    def admin(self, *arguments: str | Path) -> str:
        return run_coordctl(self.cluster, "--token-file", self.root_file, *arguments)

    def person(self, name: str, **variables: str) -> Person:
        browser = f"{sys.executable} -S {self.directory / 'browser.py'} %s"
        (home := self.directory / name).mkdir(exist_ok=True)
        basics = {"HOME": str(home), "PATH": os.environ["PATH"], "BROWSER": browser}
        return Person(self, basics | {"COORD_TIMEOUT_S": f"{TIMEOUT_S:g}"} | variables)

    def logs(self) -> str:
        audits = (file.read_text() for file in self.directory.glob("*.audit"))
        return "".join([*audits, self.agent.log, *(server.log for server in self.cluster.servers)])


class Person:
    def __init__(self, site: Site, environment: dict[str, str]) -> None:
        self.site, self.environment = site, environment
        self.home = Path(environment["HOME"])

    def __call__(self, line: str, status: int = 0) -> str:
        done = fork_server.run("coordctl", line.split(), self.environment, timeout=2 * TIMEOUT_S)
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    @contextmanager
    def running(self, *arguments: str, stdin: int | None = None) -> Iterator[tuple[fork_server.Program, Path]]:
        """Yield a command's process, and the file with its output."""
        path = self.home / f"{arguments[0]}.out"
        with path.open("wb") as file:
            environment = self.environment | {"BROWSER": ""}
            program = fork_server.start("coordctl", arguments, environment, stdin, file.fileno(), file.fileno())
            try:
                yield program, path
            finally:
                program.kill()

    def log_in_by_pasting(self, meanwhile: Callable[[], object]) -> str:
        """Log in as over SSH, and call `meanwhile` between the approval and the paste."""
        reading, writing = os.pipe()
        with open(reading), open(writing, "w") as keyboard, self.running("login", "--port", "0", stdin=reading) as run:
            program, output = run
            wait_for(lambda: "paste the address" in output.read_text(), "the login's URL")
            url = output.read_text().splitlines()[1].strip()
            print(url, file=keyboard, flush=True)
            wait_for(lambda: "does not answer this login" in output.read_text(), "a note on the wrong address")
            address = self.site.provider.authorize(dict(parse_qsl(urlsplit(url).query)))
            meanwhile()
            print(address, file=keyboard, flush=True)
            assert program.wait(2 * TIMEOUT_S) == 0, output.read_text()
            return output.read_text()

    @contextmanager
    def holding_lock(self) -> Iterator[fork_server.Program]:
        """Run `coordctl lock` until the file `done` exists in the home directory."""
        script = f"touch {self.home}/held; until [ -e {self.home}/done ]; do sleep 0.05; done"
        with self.running("lock", "job", "--ttl", "10s", "--", "sh", "-c", script) as (program, output):
            wait_for(lambda: (self.home / "held").exists() or program.poll() is not None, "the lock")
            assert program.poll() is None, output.read_text()
            yield program


@contextmanager
def https_proxy(directory: Path, agent: str) -> Iterator[tuple[str, Path]]:
    """Serve an agent over HTTPS below /coordd. Yield that address, and the file of its private CA."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path.startswith("/coordd/")
            upstream = HTTPConnection(urlsplit(agent).netloc, timeout=TIMEOUT_S)
            body = self.rfile.read(int(self.headers["Content-Length"]))
            upstream.request("POST", self.path.removeprefix("/coordd"), body, dict(self.headers.items()))
            response = upstream.getresponse()
            content = response.read()
            upstream.close()
            self.send_response(response.status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    ca = issue(directory / "ca.pem", None)
    certificate = issue(directory / "proxy.pem", ca, "localhost")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"https://localhost:{server.server_port}/coordd", ca
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack, tmp_path_factory.mktemp("sso"))


shares_site = pytest.mark.xdist_group("sso_login")


@shares_site
def test_login_over_https_behind_a_prefix(site: Site, tmp_path: Path) -> None:
    with https_proxy(tmp_path, site.agent.http) as (address, ca), oidc_provider() as proxy:
        alice = site.person("https", COORD_HTTP_CA_FILE=str(ca), http_proxy=proxy.url, https_proxy=proxy.url)
        output, settings = alice(f"login {address} --port 0"), alice.home / ".config/coordd/coordctl.toml"
        assert output.endswith(f'add this line to {settings}:\n  http = "{address}"\n')
        assert not settings.parent.exists()
        settings.parent.mkdir(parents=True)
        settings.write_text(output.splitlines()[-1])
        site.admin("kv", "versions", "on", "app/")
        alice("kv put app/color blue")
        assert f"login (sso): {NAME}" in alice("kv history app/color")
        denial = alice("services register web", status=4)  # the service would keep the login's token
        assert "token: none given" in denial
        assert ("does not use your login" in denial, "coordctl login" in denial) == (True, False)
        (secret,) = (file.read_text().strip() for file in alice.home.glob(".local/state/coordd/logins/*"))
        alice("logout")
        alice("kv get app/color", status=4)
        assert proxy.requests == []
    wait_for(lambda: NAME in site.logs() and "AclDeleteToken" in site.logs(), "the audit lines")
    assert [text for text in (secret, *site.provider.issued) if text in site.logs()] == []


@shares_site
def test_pasted_login_on_the_socket_and_reload_after_its_revocation(site: Site) -> None:
    alice = site.person("socket", COORD_AGENT=str(site.agent.socket))
    assert NAME in alice.log_in_by_pasting(lambda: None)
    alice("kv put a b")
    site.admin("acl", "token", "delete", json.loads(alice("login --status -o json"))["accessor"])
    assert alice("kv get a", status=4) == EXPIRED
    alice("reload")
    alice("services register web")


@shares_site
def test_long_address_can_be_pasted_and_edited_in_a_terminal(site: Site) -> None:
    alice = site.person("terminal", COORD_AGENT=str(site.agent.socket))
    master, terminal = os.openpty()
    with open(master, "w") as keyboard, open(terminal):
        modes = termios.tcgetattr(terminal)
        modes[3] &= ~termios.ECHO  # nothing reads the echo
        termios.tcsetattr(terminal, termios.TCSANOW, modes)
        with alice.running("login", "--port", "0", stdin=terminal) as (program, output):
            wait_for(lambda: "paste the address" in output.read_text(), "the login's URL")
            url = output.read_text().splitlines()[1].strip()
            address = site.provider.authorize(dict(parse_qsl(urlsplit(url).query)))
            address = address.replace("?", f"?padding={'a' * 6000}&")
            print(f"{url}\x15{address}xé\x7f\x7f", end="\r", file=keyboard, flush=True)  # Ctrl-U and Backspace
            wait_for(lambda: program.poll() is not None or "does not answer" in output.read_text(), "the result")
            assert program.poll() == 0, output.read_text()
        assert termios.tcgetattr(terminal) == modes


@shares_site
@pytest.mark.parametrize("transport", ["COORD_SERVERS", "COORD_AGENT", "COORD_HTTP"])
def test_large_id_token_passes_every_hop(site: Site, transport: str, monkeypatch: pytest.MonkeyPatch) -> None:
    destinations = {"COORD_HTTP": site.agent.http, "COORD_AGENT": str(site.agent.socket)} | site.cluster.environment
    monkeypatch.setattr(site.provider, "claims", {"groups": [*MANY_GROUPS, GROUP]})
    alice = site.person(transport, **{transport: destinations[transport]})
    alice("login --port 0")
    assert len(site.provider.issued[-1]) > 62_000
    alice("kv put a b")


@shares_site
def test_lock_continues_across_a_new_login(site: Site) -> None:
    alice = site.person("lock", COORD_SERVERS=site.cluster.servers[0].address)
    alice("login --port 0")
    with alice.holding_lock() as program:
        alice("login --port 0")
        assert "job" in site.admin("lock", "list")
        (alice.home / "done").touch()
        assert program.wait(TIMEOUT_S) == 0
    assert "job" not in site.admin("lock", "list")


@pytest.mark.extended
def test_real_expiry(tmp_path: Path) -> None:
    """The lock outlasts the first login by several of its TTLs, and ends with the second."""
    with ExitStack() as stack:
        site = Site(stack, tmp_path, ttl="1m")
        alice = site.person("alice", COORD_AGENT=str(site.agent.socket))
        alice("login --port 0")
        with alice.holding_lock() as program:
            alice("login --port 0")
            with pytest.raises(subprocess.TimeoutExpired):
                program.wait(25)
            assert program.wait(60 + TIMEOUT_S) == 6
        assert alice("kv get a", status=4) == EXPIRED
        alice("login --status", status=4)
        alice("reload")
        alice("login --port 0")
        alice("kv put a b")


@pytest.mark.extended
@pytest.mark.parametrize("transport", ["COORD_SERVERS", "COORD_HTTP"])
def test_leader_change_during_a_login(tmp_path: Path, transport: str) -> None:
    with ExitStack() as stack:
        site = Site(stack, tmp_path, servers=3)
        destinations = {"COORD_HTTP": site.agent.http} | site.cluster.environment
        alice = site.person("alice", **{transport: destinations[transport]})
        alice.log_in_by_pasting(site.cluster.leader(site.root_file.read_text().strip()).kill)
        alice("kv put a b")
        assert site.admin("acl", "token", "list").count(NAME) == 1


@pytest.mark.extended
def test_restore_brings_back_the_setup_and_its_logins(tmp_path: Path) -> None:
    with ExitStack() as stack:
        site = Site(stack, tmp_path)
        before, after = (site.person(name, COORD_AGENT=str(site.agent.socket)) for name in ("before", "after"))
        before("login --port 0")
        shown = site.admin("acl", "sso", "show")
        site.admin("backup", "save", tmp_path / "backup")
        after("login --port 0")
        site.admin("acl", "sso", "remove")
        site.admin("backup", "restore", tmp_path / "backup")
        assert site.admin("acl", "sso", "show") == shown
        before("kv put a b")
        assert after("kv get a", status=4) == EXPIRED
        after("login --port 0")
        assert after("kv get a") == "b"
