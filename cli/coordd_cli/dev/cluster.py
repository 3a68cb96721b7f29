"""Run the servers and the agent of `coordctl dev`.

All are child processes that exit with this process, however it exits. The servers bootstrap a
cluster (`servers.py`). Keys and data live in a temporary directory that is removed on exit. With
--data-dir they are kept, and the next run resumes the same cluster.
"""

import shutil
import signal
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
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
    ProcessError,
    free_ports,
    loopback,
    wait_for,
)
from coordd.processes.file_access import exists
from coordd.settings.config import FQDN, NAME, Format, read_toml
from coordd.testing.programs import LocalAgent, LocalProgram, LocalServer
from coordd_cli.core.render import Renderer
from coordd_cli.core.settings import DEFAULT_HTTP
from coordd_cli.core.signals import handled
from coordd_cli.dev import access as dev_acl
from coordd_cli.dev import servers as dev_servers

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
    """Port of the first server for other servers. 0: the usual port, or a free one if that is taken."""
    client_port: int = 0
    token: str = ""
    """Secret of the caller's own token."""
    servers: int | None = None
    """None: as many as `data_dir` has, or one."""
    is_host_unconfigured: bool = False
    """Whether coordctl would look for this cluster by itself (`core/dev_probe.py`)."""


@dataclass(frozen=True)
class _DevCluster:
    """The servers and the agent, whose files are below one directory."""

    folder: Path
    servers: list[LocalServer]
    agent: LocalAgent
    etcd: int
    """Port of etcd's API. 0: it is off."""

    @property
    def server(self) -> LocalServer:
        return self.servers[0]

    @property
    def restartable(self) -> list[LocalServer]:
        """Return the servers that the user may kill and restart."""
        return self.servers if len(self.servers) > 1 else []


def run(render: Renderer, options: DevOptions, verbose: bool) -> None:
    """Run the cluster until a signal comes. Raises: ProcessError if the agent or a sole server
    exits, ConfigError."""
    _check("--datacenter", options.datacenter, NAME)
    _check("--domain", options.domain, FQDN)
    signals = signal.SIGINT, signal.SIGTERM, signal.SIGHUP
    with _directory(options.data_dir) as directory, handled(signals, _stop), ExitStack() as cleanup:
        running: list[LocalProgram] = []
        try:
            _save_foreign_configs(render, directory)
            place = _start_both(directory, options, running)
            for server in place.restartable:
                dev_servers.publish_pid(server)
                cleanup.callback(dev_servers.publish_pid, server)
            _announce(render, place, options)
            _wait_for_signal(place, verbose)
        except _ShutdownError:
            pass
        finally:
            try:
                _end(running)
            except _ShutdownError:  # a second Ctrl-C
                for program in running:
                    program.kill()


def _save_foreign_configs(render: Renderer, directory: Path) -> None:
    """Copy the configuration files that no earlier run has written, because this run overwrites them."""
    for role in ("server", "agent"):
        file = directory / f"{role}.toml"
        if exists(file) and Path(str(read_toml(file).get("data_dir"))).parts[-2:] != (directory.name, role):
            copy = file.with_name(f"{file.name}.{time.time_ns()}.orig")
            shutil.copy2(file, copy)
            render.note(f"warning: this run overwrites {file}; its previous content is in {copy}")
    render.flush_warnings()


def _start_both(directory: Path, options: DevOptions, running: list[LocalProgram]) -> _DevCluster:
    """Start servers and agent, on other ports up to five times if another program takes one meanwhile."""
    new = not dev_servers.existing_homes(directory)
    tries, occupied = 0, list[Path]()
    while True:
        tries += 1
        place = _place(directory, options)
        if tries == 1:  # with `--data-dir .`, the directory `server` may hold the user's own files
            occupied = [server.data for server in place.servers if any(server.data.glob("*"))]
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
            has_free_ports = not all(fixed_ports) or ("server" in taken and len(place.servers) > 1)
            choice = has_free_ports and (new or "server" not in taken)
            if new and "server" in taken:
                dev_servers.forget(place.servers, occupied)
            if not (taken and choice) or tries == _PORT_TRIES:
                raise
            running.clear()


def _start_at(place: _DevCluster, options: DevOptions, running: list[LocalProgram]) -> None:
    """Start all programs on these ports, and wait until they are ready. Raises: ProcessError."""
    agent = place.agent
    dev_servers.configure(place.servers, options.datacenter)
    for server in place.servers:
        server.start()
        running.append(server)
    if options.acl or options.initial_management:
        for server in place.servers:
            server.wait_ready()
        addresses = [server.address for server in place.servers]
        dev_acl.begin(
            place.folder, addresses, agent.name, options.datacenter, options.initial_management, options.token
        )
    # Start the agent at once: it waits for its servers by itself, and all take some time to load.
    _configure_agent(place, options)
    agent.start()
    running.append(agent)
    for program in running:
        program.wait_ready()
    _wait_for_node(place, running)


def _check(option: str, text: str, form: Format) -> None:
    if (problem := form.find_error(text)) is not None:
        raise ConfigError(f"option {option} = {text!r}: must be {form.text} ({problem})")


def _place(directory: Path, options: DevOptions) -> _DevCluster:
    """Choose ports and key. An existing directory keeps its own, because they are recorded in the
    cluster's membership."""
    homes = dev_servers.homes_in(directory, options.servers)
    ports = _server_ports(homes, options)
    dns = options.dns_port or free_ports(1, [DNS_PORT])[0]
    http = options.http_port or free_ports(1, [HTTP_PORT])[0]
    etcd = options.etcd_port
    if etcd is None:
        etcd = free_ports(1, [ETCD_PORT])[0] if _has_protobuf() else 0
    host = "127.0.0.1" if loopback() == "127.0.0.1" else "[::1]"
    node = _node(directory, options.domain)
    if homes == [directory]:
        # The server gets the node's name: DNS returns server names, and in Consul servers are nodes.
        servers = [
            LocalServer(directory, dev_servers.kept_setting(directory, "name", node), ports[0], host, shared=True)
        ]
    else:
        servers = [LocalServer(home, home.name, own, host) for home, own in zip(homes, ports, strict=True)]
    return _DevCluster(directory, servers, LocalAgent(directory, node, (dns, http), host, shared=True), etcd)


def _server_ports(homes: list[Path], options: DevOptions) -> list[tuple[int, int]]:
    """Return each server's Raft port and client port. The options apply to the first server."""
    wanted = [(options.raft_port, options.client_port), *[(0, 0)] * (len(homes) - 1)]
    known = [dev_servers.kept_ports(home, ports) or ports for home, ports in zip(homes, wanted, strict=True)]
    usual = [port for port, chosen in zip((RAFT_PORT, CLIENT_PORT), known[0], strict=True) if not chosen]
    missing = sum(ports.count(0) for ports in known)
    free = iter(free_ports(missing, usual) if missing else ())
    return [(raft or next(free), client or next(free)) for raft, client in known]


def _has_protobuf() -> bool:
    return find_spec("google") is not None and find_spec("google.protobuf") is not None


def _node(directory: Path, domain: str) -> str:
    """Return the agent's node name. An existing directory keeps its name, because its tokens refer
    to it. With --domain consul it is the host name, as with `consul agent -dev`."""
    if exists(known := directory / "agent.toml"):
        return dev_servers.read_setting(known, "node")
    host = socket.gethostname()
    return host if domain == _CONSUL_DOMAIN and NAME.find_error(host) is None else NODE


def _configure_agent(place: _DevCluster, options: DevOptions) -> None:
    host, dns = place.agent.host, {"datacenter": options.datacenter, "domain": options.domain}
    token_file, dns_token_file = dev_acl.agent_token_file(place.folder), dev_acl.dns_token_file(place.folder)
    if exists(dns_token_file):
        dns["token_file"] = str(dns_token_file)
    own: dict[str, Any] = {
        "dns": {"address": f"{host}:{place.agent.dns_port}", **dns},
        "http": {"address": f"{host}:{place.agent.http_port}", "ui": True, "dev": True},
        "checks": {"scripts": "all" if options.scripts else "off"},
    }
    if place.etcd:
        own["etcd"] = {"address": f"{host}:{place.etcd}"}
    if exists(token_file):
        own["token_file"] = token_file
    place.agent.configure(place.servers, own)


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
        controls = [
            {
                "name": s.name,
                "address": s.address,
                "kill": dev_servers.kill_command(s),
                "restart": dev_servers.restart_command(s),
            }
            for s in place.restartable
        ]
        render.record({**where, "folder": place.folder, **({"servers": controls} if controls else {})})
    else:
        allowed = (
            "every request needs a token" if exists(dev_acl.agent_token_file(place.folder)) else "everything is allowed"
        )
        servers = f"{len(place.servers)} servers" if place.restartable else "A server"
        print(f"{servers} and an agent are running, and {allowed}. In another terminal:\n")
        for commands in filter(None, (_setup_commands(place, options), _sample_commands(place, options))):
            print(*(f"    {command}" for command in commands), sep="\n", end="\n\n")
        for server in place.restartable:
            print(f"Kill and restart {server.name}:")
            print("   ", dev_servers.kill_command(server))
            print("   ", dev_servers.restart_command(server), end="\n\n")
        if _is_found_by_probe(place, options):
            print(shell_command("`coordctl sql` needs --file {}", place.server.data))
            print(shell_command("Checks of this host's processes or files need --agent {}", place.agent.socket))
        if options.etcd_port is None and not place.etcd:
            print("etcd's API is off: it needs the extra `etcd`, as in coordd[etcd].")
        print(f"The web UI is at {http}/ui/, logs are in {place.folder}. Ctrl-C stops them.")
    sys.stdout.flush()


def _is_found_by_probe(place: _DevCluster, options: DevOptions) -> bool:
    """Return whether coordctl finds the agent without settings. Only some tokens may look up its DNS port."""
    return options.is_host_unconfigured and (place.agent.http, place.agent.dns_port) == (DEFAULT_HTTP, DNS_PORT)


def _setup_commands(place: _DevCluster, options: DevOptions) -> list[str]:
    """Return the commands that let another terminal use the cluster. There may be none."""
    agent, commands = place.agent, []
    if not _is_found_by_probe(place, options):
        variables = f"ipc://{agent.socket}", f"{agent.host}:{agent.dns_port}", place.server.data
        commands.append(shell_command("export COORD_AGENT={} COORD_DNS_ADDRESS={} COORD_DATA_DIR={}", *variables))
    if place.etcd not in (0, ETCD_PORT) or (place.etcd and commands):
        commands.append(shell_command("export ETCDCTL_ENDPOINTS={}", f"{agent.host}:{place.etcd}"))
    if exists(dev_acl.agent_token_file(place.folder)):
        if not exists(file := dev_acl.management_token_file(place.folder)):
            commands.append(shell_command("coordctl acl bootstrap --out {}", file))
        commands.append(shell_command("export COORD_TOKEN_FILE={}", file))
    return commands


def _sample_commands(place: _DevCluster, options: DevOptions) -> list[str]:
    agent, token = place.agent, dev_acl.management_token_file(place.folder)
    curl = shell_command("curl {}", f"{agent.http}/v1/kv/hello?raw")
    if exists(dev_acl.agent_token_file(place.folder)):
        curl += ' -H "X-Consul-Token: $(cat "$COORD_TOKEN_FILE")"'
    commands = ["coordctl kv put hello world", curl, "coordctl services register web --port 8080"]
    if dev_acl.lacks_dns_token(place.folder):
        reload = shell_command("cp {} {} && coordctl reload", token, dev_acl.dns_token_file(place.folder))
        commands.append(f"{reload}  # DNS needs a token too")
    lookup = agent.host.strip("[]"), agent.dns_port, options.domain
    return [*commands, shell_command("dig @{} -p {} web.service.{}", *lookup)]


def _wait_for_signal(place: _DevCluster, verbose: bool) -> None:
    """Wait for a signal. Raises: ProcessError if the agent or a sole server exits."""
    programs: list[LocalProgram] = [*place.servers, place.agent]
    shown: Counter[int] = Counter()  # lines of each process
    while True:
        for server in place.restartable:
            if change := dev_servers.supervise(server):
                print(change, file=sys.stderr)
        for program in programs:
            is_restartable = program in place.restartable
            if verbose:
                lines = program.daemon.lines()
                for line in lines[shown[program.pid] :]:
                    print(f"{program.name if is_restartable else program.role}: {line}", file=sys.stderr)
                shown[program.pid] = len(lines)
            if not is_restartable:
                program.check_alive()
        time.sleep(_POLL_S)


def _end(running: list[LocalProgram]) -> None:
    """Stop the agent, then the servers, which must still be running when the agent leaves."""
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
