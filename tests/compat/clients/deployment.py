"""Three servers and an agent with both APIs, for real programs that must work through failures."""

import ipaddress
import json
import os
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

__all__ = ["START_TIMEOUT_S", "Access", "Deployment", "deployment", "request", "request_json", "retry_until"]

START_TIMEOUT_S = 5 * TIMEOUT_S


class Access:
    """Enables access control in a cluster, which then denies everything by default."""

    def __init__(self, cluster: ServerCluster) -> None:
        self._cluster, self._root = cluster, cluster.directory / "root.token"
        run_coordctl(cluster, "acl", "bootstrap", "--out", self._root)
        self.root_token = self._root.read_text().strip()
        self.coordctl("acl", "join-token", "--reusable", "--out", join := cluster.directory / "join.token")
        self.enrolment = f'join_token_file = "{join}"'
        """The setting with which an agent gets its token."""

    def coordctl(self, *arguments: str | Path) -> str:
        return run_coordctl(self._cluster, "--token-file", self._root, *arguments)

    def sync(self, declarations: str, *options: str) -> dict[str, str]:
        """Apply one file with `acl sync`, and return the secrets of the new tokens by name."""
        with tempfile.TemporaryDirectory() as name:
            Path(name, "site.toml").write_text(declarations)
            self.coordctl("acl", "sync", name, "--apply", "--secrets", name, *options)
            return {file.stem: file.read_text().strip() for file in Path(name).glob("*.token")}


class Deployment:
    def __init__(
        self,
        work_dir: Path,
        stack: ExitStack,
        *,
        access_control: bool = False,
        server_toml: str = "",
        agent_toml: str = "",
    ) -> None:
        self.work_dir = work_dir
        self.etcd_address = f"127.0.0.1:{own_ports(1)[0]}"
        self._stack = stack
        self._programs: list[subprocess.Popen[bytes]] = []
        self.cluster = stack.enter_context(ServerCluster(work_dir / "coordd", extra=server_toml))
        self.cluster.bootstrap()
        self.agent = AgentProcess(self.cluster, "a")
        self.root_token = ""
        """The management token, if access control is on."""
        enrolment = self._enable_access_control() if access_control else ""
        self.consul_address = self.agent.http.removeprefix("http://")
        listeners = f'http.address = "{self.consul_address}"\netcd.address = "{self.etcd_address}"'
        self.agent.configure(f"{enrolment}\n{listeners}\n{agent_toml}")
        stack.callback(lambda: self.agent.kill() if self.agent.running else None)
        self._start_agent()

    def _enable_access_control(self) -> str:
        """Return the agent's setting for its join token."""
        self.access = Access(self.cluster)
        self.root_token = self.access.root_token
        return self.access.enrolment

    def start(self, name: str, command: Sequence[str | Path], **environment: str) -> subprocess.Popen[bytes]:
        """Start a program in its own process group. Its output goes to `NAME.log`."""
        with (self.work_dir / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self.work_dir,
                env={"PATH": os.environ["PATH"], "HOME": str(self.work_dir), **environment},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._programs.append(process)
        self._stack.callback(self.kill, process)
        return process

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        """Kill a program and its descendants, which may have process groups of their own."""
        if process.returncode is None:
            descendants = psutil.Process(process.pid).children(recursive=True)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            for descendant in descendants:
                with suppress(psutil.NoSuchProcess):
                    descendant.kill()
            process.wait()

    def inject_faults(self) -> None:
        """Kill and restart the leader, and then the agent."""
        leader = self.cluster.leader(self.root_token)
        leader.kill()
        self.cluster.leader(self.root_token)
        leader.start()
        self.agent.kill()
        self._start_agent(registers=False)  # the catalog may refuse a service of the program under test

    def assert_loopback_only(self) -> None:
        """Check that no started program accepts connections from other hosts."""
        parents = [psutil.Process(program.pid) for program in self._programs if program.poll() is None]
        for process in (member for parent in parents for member in (parent, *parent.children(recursive=True))):
            with suppress(psutil.NoSuchProcess):
                for socket in process.net_connections("tcp"):
                    if socket.status == psutil.CONN_LISTEN and socket.laddr:
                        assert ipaddress.ip_address(socket.laddr.ip).is_loopback, (process.name(), socket.laddr)

    def _start_agent(self, *, registers: bool = True) -> None:
        self.agent.start(registers=registers)
        retry_until(lambda: request("GET", f"{self.agent.http}/v1/coordd/ready"), "the agent to be ready")


@contextmanager
def deployment(*, access_control: bool = False, server_toml: str = "", agent_toml: str = "") -> Iterator[Deployment]:
    """Run a deployment with these additional settings. After an error, print the end of each program's log."""
    # The programs have process groups of their own, so only the exit stack stops them.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        try:
            yield Deployment(
                Path(name), stack, access_control=access_control, server_toml=server_toml, agent_toml=agent_toml
            )
        except BaseException:
            for log in [*sorted(Path(name).glob("*.log")), *Path(name).glob("coordd/agent-*/*log")]:
                print(f"--- end of {log.relative_to(name)} ---\n{log.read_text(errors='replace')[-4000:]}")
            raise


def request(method: str, url: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> bytes:
    """Return the response's body. Raises: OSError, also for an error status."""
    with urllib.request.urlopen(urllib.request.Request(url, body, headers or {}, method=method), timeout=60) as reply:
        return bytes(reply.read())


def request_json(method: str, url: str, document: object = None, headers: dict[str, str] | None = None) -> Any:
    body = None if document is None else json.dumps(document).encode()
    return json.loads(request(method, url, body, {"Accept": "application/json", **(headers or {})}) or b"null")


def retry_until[T](condition: Callable[[], T | None], description: str) -> T:
    """Wait for a true result, and return it. A failed request counts as false."""

    def attempt() -> T | None:
        try:
            return condition()
        except OSError:
            return None

    return wait_for(attempt, description, timeout_s=START_TIMEOUT_S)
