"""Run a server and an agent for `coordctl dev`.

Both are child processes that exit with this process, however it exits. The server bootstraps a
single-node cluster. Keys and data live in a temporary directory that is removed on exit. With
--data-dir they are kept, and the next run resumes the same cluster.
"""

import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from types import FrameType
from typing import Any

from coordd.access.token_file import read_secret
from coordd.errors import ConfigError, CoorddError
from coordd.processes.advice import shell_command
from coordd.processes.children import (
    READY_S,
    SINGLE_SERVER_RAFT,
    ProcessError,
    free_ports,
    loopback,
    wait_for,
)
from coordd.processes.file_access import exists
from coordd.settings.config import FQDN, NAME, Format, read_toml
from coordd.testing.programs import LocalAgent, LocalProgram, LocalServer
from coordd_cli.dev import access as dev_acl
from coordd_cli.render import Renderer
from coordd_cli.signals import handled

RAFT_PORT, CLIENT_PORT, DNS_PORT, HTTP_PORT, ETCD_PORT = 8310, 8311, 8600, 8500, 2379
NODE = "dev"
_CONSUL_DOMAIN = "consul"
_POLL_S = 0.2
_PORT_TRIES = 5
IN_USE = 4
"""Exit code of the server and the agent if a port is taken."""


class _ShutdownError(BaseException):
    """Raised when a signal requests shutdown."""


@dataclass(frozen=True)
class DevOptions:
    http_port: int = 0
    """0: the usual port, or a free one if that is taken."""
    dns_port: int = 0
    data_dir: Path | None = None
    """None: a temporary directory."""
    datacenter: str = "dc1"
    domain: str = "coord"
    acl: bool = False
    """Whether access control is on from the beginning."""
    initial_management: str = ""
    """Secret of the first management token. If it is empty, `acl bootstrap` makes that token."""
    scripts: bool = False
    """Whether all checks may run programs, including checks registered over HTTP."""
    etcd_port: int | None = None
    """0: etcd's API is off. None: the usual port, or a free one if that is taken; off if the package
    `protobuf` is missing."""
    raft_port: int = 0
    """Port of the server for other servers. 0: the usual port, or a free one if that is taken."""
    client_port: int = 0
    token: str = ""
    """Secret of the caller's own token."""


@dataclass(frozen=True)
class _DevCluster:
    """The server and the agent, whose files share a directory."""

    folder: Path
    server: LocalServer
    agent: LocalAgent
    etcd: int
    """Port of etcd's API. 0: it is off."""


def run(render: Renderer, options: DevOptions, verbose: bool) -> None:
    """Run server and agent until a signal comes. Raises: ProcessError if one ends, ConfigError."""
    _check("--datacenter", options.datacenter, NAME)
    _check("--domain", options.domain, FQDN)
    with _directory(options.data_dir) as directory, handled((signal.SIGINT, signal.SIGTERM, signal.SIGHUP), _stop):
        running: list[LocalProgram] = []
        try:
            place = _start_both(directory, options, running)
            _announce(render, place, options)
            _wait_for_signal(running, verbose)
        except _ShutdownError:
            pass
        finally:
            _end(running)


def _start_both(directory: Path, options: DevOptions, running: list[LocalProgram]) -> _DevCluster:
    """Start both, on other ports up to five times if another program takes one meanwhile."""
    new = not exists(directory / "server.toml")
    tries = 0
    while True:
        tries += 1
        place = _place(directory, options)
        try:
            _start_at(place, options, running)
            return place
        except ProcessError:
            _end(running)
            taken = [program.role for program in running if program.process.returncode == IN_USE]
            fixed_ports = (
                (options.raft_port, options.client_port)
                if "server" in taken
                else (options.http_port, options.dns_port, options.etcd_port is not None)
            )
            choice = not all(fixed_ports) and (new or "server" not in taken)
            if not (taken and choice) or tries == _PORT_TRIES:
                raise
            if "server" in taken:
                _forget_server(directory)
            running.clear()


def _start_at(place: _DevCluster, options: DevOptions, running: list[LocalProgram]) -> None:
    """Start both on these ports, and wait until they are ready. Raises: ProcessError."""
    server, agent = place.server, place.agent
    _configure_server(place, options)
    server.start()
    running.append(server)
    if options.acl or options.initial_management:
        server.wait_ready()
        dev_acl.begin(server, agent.name, options.datacenter, options.initial_management, options.token)
    # Start the agent at once: it waits for its server by itself, and both take some time to load.
    _configure_agent(place, options)
    agent.start()
    running.append(agent)
    server.wait_ready()
    agent.wait_ready()
    _wait_for_node(place, running)


def _forget_server(directory: Path) -> None:
    """Delete the files of a server that has never run. Its configuration would keep the ports that
    are taken."""
    shutil.rmtree(directory / "server", ignore_errors=True)
    for name in ("server.toml", "server.key"):
        (directory / name).unlink()


def _check(option: str, text: str, form: Format) -> None:
    if (problem := form.find_error(text)) is not None:
        raise ConfigError(f"option {option} = {text!r}: must be {form.text} ({problem})")


def _place(directory: Path, options: DevOptions) -> _DevCluster:
    """Choose ports and key. An existing directory keeps its own, because they are recorded in the
    cluster's membership."""
    key_file, known = directory / "server.key", directory / "server.toml"
    if exists(key_file) and exists(known):
        before = read_toml(known)
        raft = _kept_port(before, "raft", options.raft_port, known)
        client = _kept_port(before, "client", options.client_port, known)
    else:
        requested = {RAFT_PORT: options.raft_port, CLIENT_PORT: options.client_port}
        usual = [port for port, wanted in requested.items() if not wanted]
        free = iter(free_ports(len(usual), usual))
        raft, client = (wanted or next(free) for wanted in requested.values())
    dns = options.dns_port or free_ports(1, [DNS_PORT])[0]
    http = options.http_port or free_ports(1, [HTTP_PORT])[0]
    etcd = options.etcd_port
    if etcd is None:
        etcd = free_ports(1, [ETCD_PORT])[0] if _has_protobuf() else 0
    host = "127.0.0.1" if loopback() == "127.0.0.1" else "[::1]"
    node = _node(directory, options.domain)
    # The server gets the node's name: DNS returns server names, and in Consul servers are nodes.
    server = LocalServer(directory, _kept(directory, "name", node), (raft, client), host, shared=True)
    return _DevCluster(directory, server, LocalAgent(directory, node, (dns, http), host, shared=True), etcd)


def _has_protobuf() -> bool:
    return find_spec("google") is not None and find_spec("google.protobuf") is not None


def _kept_port(before: Mapping[str, Any], kind: str, wanted: int, file: Path) -> int:
    """Return the port that the server had before. Raises: ConfigError if another one is wanted."""
    port = int(str(before[f"{kind}_address"]).rpartition(":")[2])
    if wanted not in (0, port):
        raise ConfigError(f"option --{kind}-port {wanted}: the cluster in {file.parent} keeps its port {port}")
    return port


def _node(directory: Path, domain: str) -> str:
    """Return the agent's node name. An existing directory keeps its name, because its tokens refer
    to it. With --domain consul it is the host name, as with `consul agent -dev`."""
    if exists(known := directory / "agent.toml"):
        return str(read_toml(known)["node"])
    host = socket.gethostname()
    return host if domain == _CONSUL_DOMAIN and NAME.find_error(host) is None else NODE


def _kept(directory: Path, setting: str, otherwise: str) -> str:
    """Return a server setting. An existing directory keeps its value, because the stored data
    contains it."""
    known = directory / "server.toml"
    return str(read_toml(known)[setting]) if exists(known) else otherwise


def _configure_server(place: _DevCluster, options: DevOptions) -> None:
    own = {"bootstrap": True, "bootstrap_wait_ms": 0, "raft": SINGLE_SERVER_RAFT, "servers": [place.server.entry]}
    # Joined clusters know this one by the name of its datacenter.
    place.server.configure(_kept(place.folder, "cluster_name", options.datacenter), own)


def _configure_agent(place: _DevCluster, options: DevOptions) -> None:
    host, dns = place.agent.host, {"datacenter": options.datacenter, "domain": options.domain}
    token_file, dns_token_file = dev_acl.agent_token_file(place.folder), dev_acl.dns_token_file(place.folder)
    if exists(dns_token_file):
        dns["token_file"] = str(dns_token_file)
    own: dict[str, Any] = {
        "dns": {"address": f"{host}:{place.agent.dns_port}", **dns},
        "http": {"address": f"{host}:{place.agent.http_port}", "ui": True},
        "checks": {"scripts": "all" if options.scripts else "off"},
    }
    if place.etcd:
        own["etcd"] = {"address": f"{host}:{place.etcd}"}
    if exists(token_file):
        own["token_file"] = token_file
    place.agent.configure([place.server], own)


def _wait_for_node(place: _DevCluster, running: list[LocalProgram]) -> None:
    """Wait until the agent's node is alive, as sessions need. Raises: ProcessError, ConfigError."""
    # Imported only here, while the server and the agent load, so that all three load at the same time.
    from coordd.client import Client, request_types
    from coordd.messages.query import Catalog, NodeCatalog

    file = dev_acl.agent_token_file(place.folder)
    token = read_secret(file, str(file)) if exists(file) else ""
    with Client(agent=str(place.agent.socket), token=token, timeout=1.0, name="coordctl dev") as client:

        def look() -> bool:
            for program in running:
                program.check_alive()
            try:
                answer = client.read(NodeCatalog(place.agent.name))
                catalog = request_types.expect(answer.value, Catalog)
            except CoorddError:
                return False
            if answer.filtered and not token:
                raise dev_acl.locked_out(place.folder)
            # The claim creates the node with its check. The agent's version follows in a later write.
            complete = (entry for entry in catalog.entries if entry.node.later.get("agent_version"))
            return any(info.check.status == "passing" for entry in complete for info in entry.checks)

        wait_for("registering the node", look, READY_S)


def _announce(render: Renderer, place: _DevCluster, options: DevOptions) -> None:
    host, agent, http = place.agent.host, f"ipc://{place.agent.socket}", place.agent.http
    dns, etcd = f"{host}:{place.agent.dns_port}", f"{host}:{place.etcd}" if place.etcd else None
    if render.json:
        where = {"agent": agent, "server": place.server.address, "dns": dns, "http": http, "etcd": etcd}
        render.record({**where, "folder": place.folder})
    else:
        allowed = (
            "every request needs a token" if exists(dev_acl.agent_token_file(place.folder)) else "everything is allowed"
        )
        print(f"A server and an agent are running, and {allowed}. In another terminal:\n")
        variables = agent, dns, place.server.data
        print("   ", shell_command("export COORD_AGENT={} COORD_DNS_ADDRESS={} COORD_DATA_DIR={}", *variables))
        if etcd:
            print("   ", shell_command("export ETCDCTL_ENDPOINTS={}", etcd))
        print()
        print("    coordctl kv put hello world")
        print("   ", shell_command("curl {}", f"{http}/v1/kv/hello?raw"))
        print("    coordctl services register web --port 8080")
        lookup = host.strip("[]"), place.agent.dns_port, options.domain
        print("   ", shell_command("dig @{} -p {} web.service.{}", *lookup), end="\n\n")
        if options.etcd_port is None and not place.etcd:
            print("etcd's API is off: it needs the package protobuf (pip install protobuf).")
        print(f"The web UI is at {http}/ui/, logs are in {place.folder}. Ctrl-C stops both.")
    sys.stdout.flush()


def _wait_for_signal(running: list[LocalProgram], verbose: bool) -> None:
    """Wait for a signal. Raises: ProcessError if the server or the agent exits unexpectedly."""
    shown = [0] * len(running)
    while True:
        for number, program in enumerate(running):
            if verbose:
                lines = program.daemon.lines()
                for line in lines[shown[number] :]:
                    print(f"{program.role}: {line}", file=sys.stderr)
                shown[number] = len(lines)
            program.check_alive()
        time.sleep(_POLL_S)


def _end(running: list[LocalProgram]) -> None:
    """Stop the agent, then the server, which must still be running when the agent leaves."""
    for program in reversed(running):
        program.stop(timeout=5.0)


@contextmanager
def _directory(named: Path | None) -> Iterator[Path]:
    if named is not None:
        try:
            named.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"option --data-dir {named}: can't be made: {error.strerror}") from error
        yield named.absolute()
        return
    directory = Path(tempfile.mkdtemp(prefix="coordd-dev-"))
    try:
        yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _stop(number: int, frame: FrameType | None) -> None:
    raise _ShutdownError
