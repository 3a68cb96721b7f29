"""Patroni with two PostgreSQL servers, on Consul's and on etcd's API. There must never be two primaries.

Each PostgreSQL host has an agent, and coordd has three servers. Killing coordd's leader changes nothing. When the
primary is cut off from its agent, the replica takes over. A switchover reverses that, and the replica takes over
again when the primary's host fails. On Consul's API, Patroni has only the policy of a team (docs/teams.md).

PostgreSQL comes from Debian's package `postgresql`. It refuses to run as root, so root runs it as the package's
user.
"""

import contextlib
import itertools
import json
import os
import pwd
import shutil
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.compat.clients.deployment import Access, request_json
from tests.compat.clients.tcp_proxy import Link
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.packages import DEBIAN_PYTHON, libraries
from tests.support.ports import own_ports
from tests.support.waiting import wait_for

__all__ = ["run"]

PACKAGES = ("patroni[etcd3]==4.1.5", "psycopg2-binary")
ACCOUNT = "postgres" if os.geteuid() == 0 else None
START_S, FAILOVER_S = 120.0, 90.0
WRITER = Path(__file__).parent / "plugins" / "postgres_writer.py"
TEAM = '[team.pg]\n[token.patroni]\npolicies = ["team-pg"]'
PASSWORD = {"username": "postgres", "password": "secret"}


class _Api(NamedTuple):
    """One of the agent's APIs, as Patroni uses it."""

    settings: Callable[[int, str], dict[str, Any]]
    """Returns Patroni's settings for a local port and a token."""
    roles: Callable[[_Node], dict[str, str]]
    """Returns the roles of the healthy members, as a node sees them."""
    is_etcd: bool = False


class _Node:
    """A host with an agent, Patroni, PostgreSQL, and a client that writes continuously."""

    def __init__(
        self, name: str, directory: Path, cluster: ServerCluster, api: _Api, enrolment: str, token: str
    ) -> None:
        self.name, self.token = name, token
        self.agent = AgentProcess(cluster, name)
        self.agent.configure(enrolment)
        port = self.agent.http_port
        if api.is_etcd:
            (port,) = own_ports(1)
            with (self.agent.directory / "agent.toml").open("a") as file:
                file.write(f'[etcd]\naddress = "127.0.0.1:{port}"\n')
        self.agent.start()
        self.link = Link(port)
        self._directory = directory / name
        self._environment = {**os.environ, "PYTHONPATH": str(directory / "libraries")}
        self._directory.mkdir()
        self.port, self.rest = own_ports(2)
        data = self._directory / "data"
        config = {
            "namespace": "pg/",
            "scope": "pg",
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{self.rest}", "connect_address": f"127.0.0.1:{self.rest}"},
            **api.settings(self.link.port, token),
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 3, "postgresql": {"use_pg_rewind": True}},
                "initdb": [{"encoding": "UTF8"}, "data-checksums"],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{self.port}",
                "connect_address": f"127.0.0.1:{self.port}",
                "data_dir": str(data),
                "bin_dir": str(_programs()),
                "pgpass": str(self._directory / "pgpass"),
                "pg_hba": [
                    "local all all trust",
                    "host all all 127.0.0.1/32 md5",
                    "host replication all 127.0.0.1/32 md5",
                ],
                "authentication": {"superuser": PASSWORD, "replication": PASSWORD, "rewind": PASSWORD},
                "parameters": {
                    "unix_socket_directories": str(self._directory),
                    "shared_buffers": "16MB",
                    "log_min_messages": "fatal",
                },
            },
        }
        (self._directory / "patroni.yml").write_text(json.dumps(config))  # JSON is YAML
        _give_to_account(self._directory)
        self._patroni: subprocess.Popen[bytes] | None = None
        self._written = self._directory / "written"
        with self._written.open("wb") as output:
            self._writer = subprocess.Popen(
                [DEBIAN_PYTHON, WRITER, str(self.port)], stdout=output, env=self._environment
            )

    def start(self) -> None:
        with (self._directory / "patroni.log").open("ab") as log:
            self._patroni = subprocess.Popen(
                [DEBIAN_PYTHON, "-m", "patroni", self._directory / "patroni.yml"],
                stdout=log,
                stderr=log,
                cwd=self._directory,
                env=self._environment,
                user=ACCOUNT,
                group=ACCOUNT,
                extra_groups=[] if ACCOUNT else None,
                start_new_session=True,
            )

    def writes(self) -> list[tuple[float, float]]:
        """Return the start and end time of each acknowledged write."""
        lines = self._written.read_text().rpartition("\n")[0].splitlines()
        return [(float(begin), float(end)) for begin, end in map(str.split, lines)]

    def kill(self) -> None:
        """Kill all processes, as when the host fails."""
        self.agent.kill()
        assert self._patroni is not None
        server = psutil.Process(int((self._directory / "data" / "postmaster.pid").read_text().split()[0]))
        for process in [psutil.Process(self._patroni.pid), server, *server.children(recursive=True)]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._patroni.wait()

    def close(self) -> None:
        self._writer.kill()
        self._writer.wait()
        if self._patroni is not None and self._patroni.poll() is None:
            self._patroni.terminate()
            self._patroni.wait(START_S)
        self.link.close()
        self.agent.kill()

    def log(self) -> str:
        file = self._directory / "patroni.log"
        return file.read_text(errors="replace") if file.exists() else ""


def run() -> bool:
    consul = _Api(
        lambda port, token: {"consul": {"host": f"127.0.0.1:{port}", "token": token, "register_service": True}},
        _registered,
    )
    # Without `use_proxies`, Patroni would switch to the agent's own address and bypass the proxy.
    etcd3 = _Api(lambda port, _: {"etcd3": {"host": f"127.0.0.1:{port}", "use_proxies": True}}, _members, is_etcd=True)
    return all(_run(api) for api in (consul, etcd3))


def _run(api: _Api) -> bool:
    directory = Path(tempfile.mkdtemp(prefix="patroni"))
    directory.chmod(0o755)
    nodes: list[_Node] = []
    try:
        # PostgreSQL's user may have no access to this checkout.
        shutil.copytree(libraries("patroni", *PACKAGES), directory / "libraries")
        with ServerCluster(directory / "servers") as cluster:
            cluster.bootstrap()
            root = enrolment = token = ""
            if not api.is_etcd:
                access = Access(cluster)
                root, enrolment, token = access.root_token, access.enrolment, access.sync(TEAM)["patroni"]
            try:
                nodes += [_Node(name, directory, cluster, api, enrolment, token) for name in "ab"]
                _fail_over(cluster, root, nodes[0], nodes[1], api.roles)
            finally:
                for node in nodes:
                    node.close()
    except BaseException:
        for node in nodes:
            print(f"--- {node.name}\n{node.log()[-6000:]}")
        raise
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    return True


def _fail_over(
    cluster: ServerCluster, root: str, first: _Node, second: _Node, roles: Callable[[_Node], dict[str, str]]
) -> None:
    first.start()
    wait_for(lambda: bool(first.writes()), "the first accepts writes", timeout_s=START_S)
    second.start()
    wait_for(lambda: roles(first).get("b") == "replica", "the second follows", timeout_s=START_S)

    leader = cluster.leader(root)
    leader.kill()
    cluster.leader(root)
    leader.start()
    seen = len(first.writes())
    wait_for(
        lambda: len(first.writes()) > seen, "the first keeps writing after coordd's leader changed", timeout_s=START_S
    )

    first.link.cut()
    wait_for(lambda: bool(second.writes()), "the second takes over from one that is cut off", timeout_s=FAILOVER_S)
    first.link.reconnect()
    wait_for(lambda: roles(first).get("a") == "replica", "the first follows", timeout_s=FAILOVER_S)

    seen = len(first.writes())
    wait_for(lambda: _switch_over(second, first), "a switch-over is accepted", timeout_s=FAILOVER_S)
    wait_for(lambda: len(first.writes()) > seen, "the first has the lead back", timeout_s=FAILOVER_S)
    wait_for(lambda: roles(first).get("b") == "replica", "the second follows again", timeout_s=FAILOVER_S)

    seen = len(second.writes())
    first.kill()
    wait_for(lambda: len(second.writes()) > seen, "the second takes over from a host that failed", timeout_s=FAILOVER_S)

    turns = sorted((*write, node.name) for node in (first, second) for write in node.writes())
    changes = [(previous, other) for previous, other in itertools.pairwise(turns) if previous[2] != other[2]]
    assert [other[2] for _, other in changes] == ["b", "a", "b"], f"they took turns: {changes}"
    assert all(previous[1] < other[0] for previous, other in changes), f"both wrote at once: {changes}"
    for previous, other in changes:
        print(f"{previous[2]} wrote until {other[0] - previous[1]:.1f} s before {other[2]} did")


def _registered(node: _Node) -> dict[str, str]:
    """Return the roles of the healthy instances of Patroni's service, from this node's agent."""
    entries = request_json(
        "GET", f"{node.agent.http}/v1/health/service/pg?passing", None, {"X-Consul-Token": node.token}
    )
    return {entry["Service"]["ID"].rpartition("/")[2]: entry["Service"]["Tags"][0] for entry in entries}


def _members(node: _Node) -> dict[str, str]:
    """Return the roles of the running members, from this node's Patroni."""
    with urllib.request.urlopen(f"http://127.0.0.1:{node.rest}/cluster", timeout=START_S) as reply:
        members = json.load(reply)["members"]
    return {member["name"]: member["role"] for member in members if member["state"] in ("running", "streaming")}


def _switch_over(leader: _Node, candidate: _Node) -> bool:
    """Request a switchover, and return whether it was accepted. Patroni refuses it until the candidate has caught up."""
    wanted = json.dumps({"leader": leader.name, "candidate": candidate.name}).encode()
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{leader.rest}/switchover", wanted, timeout=START_S).close()
    except urllib.error.HTTPError as error:
        print(f"no switch-over yet: {error.read().decode()}")
        return False
    return True


def _programs() -> Path:
    return max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda directory: int(directory.parent.name))


def _give_to_account(directory: Path) -> None:
    if ACCOUNT:
        account = pwd.getpwnam(ACCOUNT)
        for path in (directory, *directory.iterdir()):
            os.chown(path, account.pw_uid, account.pw_gid)
    directory.chmod(0o700)
