"""The cluster of docs/reference/manual-installation.md as real processes, set up by that page's own commands.

    manual.shell(snippet("cluster.md", "Restart a server"), manual.named("beta"))
    manual.assert_works()

The manual's network 10.0.0.0/24 becomes a part of 127.0.0.0/8 that only this cluster uses. The files get only what
hosts on one machine need: listen addresses and directories. tests/e2e/systemd runs them unchanged.
"""

import re
import sys
import uuid
from pathlib import Path
from typing import Any

import pytest

from coordd.client import Client, HttpClient
from coordd.errors import DeniedError
from coordd.processes.children import clean_environment
from tests.e2e.manual.hosts import JOIN_PORT, AgentHost, Host, ServerHost
from tests.e2e.manual.pages import BY_HAND, public_key_in, secret_in, snippet
from tests.e2e.manual.shell import Result, run_script
from tests.support import fork_server
from tests.support.cluster import ServerCluster, ServerProcess, retry
from tests.support.waiting import TIMEOUT_S, wait_for, wait_until_ready

NUMBERS = {"alpha": 1, "beta": 2, "gamma": 3, "delta": 4, "echo": 5, "foxtrot": 6}
"""The last byte of each server's address."""
FIRST_AGENT = 21


class ManualCluster(ServerCluster):
    """The methods of `ServerCluster` use the management token by default."""

    name = "prod"
    servers: list[ServerHost]

    def __init__(self, directory: Path, extra: str = "", *, fails_nodes: bool = False) -> None:
        """`directory` is the operator's home, and `extra` is TOML for every server."""
        super().__init__(directory, 0, extra, fails_nodes=fails_nodes)
        directory.mkdir(parents=True, exist_ok=True)
        (reserved,) = self.new_ports(1)
        self.network = f"127.{reserved // 256}.{reserved % 256}."
        self.agents: list[AgentHost] = []
        self.placeholders: dict[str, str] = {}
        """The values of the manual's text in capitals."""
        self.variables = {"COORD_TIMEOUT_S": f"{TIMEOUT_S:g}"}
        """What the operator's shell has exported."""
        self.report_token = directory / "report.token"
        """The file with the restricted token of docs/access.md, which may write only the keys under report/."""

    def __exit__(self, *exception: object) -> None:
        for agent in self.agents:
            agent.__exit__()
            if exception[0] is not None:
                print(f"--- end of the log of {agent.name} ---\n{agent.log[-4000:]}", file=sys.stderr)
        super().__exit__(*exception)

    # --- installation ---

    def install(self) -> None:
        """Set up alpha, beta and gamma, the agent h1 with the service `web`, and the restricted token."""
        printed = self.shell(snippet(BY_HAND, "2. Generate the secrets"))
        self.use_secret(printed)
        self.placeholders["MANAGEMENT TOKEN"] = self.token
        for name in ("alpha", "beta", "gamma"):
            self.new_server(name)
        self.bootstrap()
        self.create_join_token()
        agent = self.new_agent("h1")
        self.define_web(agent)
        agent.start()
        self.shell(snippet("access.md", "Create a token"))

    def use_secret(self, printed: str) -> None:
        """Use this output of `coordctl keygen cluster` in later commands."""
        self.placeholders["SECRET OF THE CLUSTER"] = secret_in(printed)
        self.placeholders["PUBLIC KEY OF THE SECRET"] = public_key_in(printed)

    def bootstrap(self) -> None:
        self.start()
        export, _, _ = snippet(BY_HAND, "4. Bootstrap the cluster").partition("coordctl operator raft list-peers")
        self.shell(export)
        wait_until_ready(lambda: [self.info(server) or {} for server in self.servers])

    def create_join_token(self) -> str:
        """Create the join token for later agents, and return its secret."""
        secret = secret_in(self.shell(snippet(BY_HAND, "5. Create a join token")))
        self.placeholders["SECRET OF THE JOIN TOKEN"] = secret
        return secret

    def new_server(self, name: str, number: int = 0) -> ServerHost:
        """Write the files of a server at 10.0.0.`number`, without starting it."""
        number = number or NUMBERS[name]
        server = ServerHost(self.directory / f"{name}-{number}", name, self.ip(number))
        self.servers.append(server)
        addresses = server.settings
        self._write_files("3. Configure and start each server", server)
        server.edit(data_dir=server.data, **addresses, **self.settings)
        return server

    def new_agent(self, name: str) -> AgentHost:
        """Write the files of an agent at the next address, without starting it."""
        agent = AgentHost(self, name, self.ip(FIRST_AGENT + len(self.agents)))
        self.agents.append(agent)
        own = {key: agent.settings[key] for key in ("address", "data_dir", "local_socket", "dns")}
        self._write_files("6. Start an agent on each host that runs services", agent)
        agent.edit(**own)
        return agent

    def define_web(self, agent: AgentHost) -> None:
        """Write the definition of the service `web`, which the agent reads at its next start or reload."""
        self._write_files("7. Register a service", agent)

    def _write_files(self, heading: str, host: Host) -> None:
        self.shell(snippet(BY_HAND, heading).partition("systemctl")[0].partition("coordctl reload")[0], host)

    # --- the operator's shell ---

    def ip(self, number: int) -> str:
        return f"{self.network}{number}"

    @property
    def token(self) -> str:
        return (self.directory / "root.token").read_text().strip()

    @property
    def cluster_key(self) -> str:
        return self.placeholders["PUBLIC KEY OF THE SECRET"]

    @property
    def environment(self) -> dict[str, str]:
        return clean_environment(self.directory, HOME=str(self.directory), PYTHONUNBUFFERED="1", **self.variables)

    def export_servers(self, *servers: ServerHost) -> None:
        self.variables["COORD_SERVERS"] = ",".join(f"{each.host}:{JOIN_PORT}@{self.cluster_key}" for each in servers)

    def translate(self, text: str, host: Host | None = None) -> str:
        """Replace the manual's addresses, paths and placeholders."""
        values = {"10.0.0.": self.network, " -o coordd": ""}
        values |= {f"PUBLIC KEY OF {server.name.upper()}": server.public_key for server in self.servers}
        if host:
            values |= {"/etc/coordd": str(host.directory), f"/var/lib/{host.command}": str(host.data)}
        if self.agents:
            agent = host if isinstance(host, AgentHost) else self.agents[0]
            values["127.0.0.1:8500"] = f"127.0.0.1:{agent.http_port}"
            values["@127.0.0.1 -p 8600"] = f"@127.0.0.1 -p {agent.dns_port}"
        values |= self.placeholders
        text = re.sub("|".join(map(re.escape, values)), lambda match: values[match[0]], text)
        assert not re.search(r"(/etc|/var/lib|/run)/coordd|:8500\b", text), f"this would leave the test's hosts: {text}"
        return text

    def run(self, script: str, host: Host | None = None) -> Result:
        """Run commands of the manual. On an agent's host they have its socket, and none of the operator's variables."""

        def execute(command: list[str], variables: dict[str, str]) -> Result:
            program, *arguments = command
            if program == "systemctl":
                assert host, "systemctl needs a host"
                host.systemctl(*arguments)
                return Result(command, 0, "", "")
            first = f"import os; os.chdir({variables['PWD']!r})\n{host.preload if host else ''}"
            return fork_server.run(program, arguments, variables, timeout=2 * TIMEOUT_S, first=first)

        environment = self.environment
        if isinstance(host, AgentHost):
            environment.pop("COORD_TOKEN_FILE", None)
            environment |= {"COORD_SERVERS": "", "COORD_AGENT": f"ipc://{host.socket}"}
        elif host:
            environment["COORD_DATA_DIR"] = str(host.data)
        result, variables = run_script(self.translate(script, host), self.directory, environment, execute)
        if host is None:
            self.variables = {name: value for name, value in variables.items() if name.startswith("COORD_")}
        return result

    def shell(self, script: str, host: Host | None = None, status: int = 0) -> str:
        """Run commands that must exit with `status`, and return their output. Exports persist if there is no host."""
        result = self.run(script, host)
        assert result.returncode == status, f"{result.args}\nexited with {result.returncode}:\n{result.stdout}"
        return result.stdout

    # --- clients ---

    def client(self, only: ServerProcess | None = None, timeout: float = TIMEOUT_S, token: str = "") -> Client:
        return super().client(only, timeout, token or self.token)

    def info(self, server: ServerProcess, token: str = "", timeout: float = 2.0) -> dict[str, Any] | None:
        return super().info(server, token or self.token, timeout)

    def http_client(self, agent: AgentHost | None = None) -> HttpClient:
        """Return a client with the restricted token, by default at h1."""
        return HttpClient((agent or self.agents[0]).http, token_file=self.report_token, timeout=TIMEOUT_S)

    def assert_works(self) -> None:
        """Check at each running agent that the restricted token can write its keys and no others, and that a new
        service reaches DNS. Old services prove nothing, since an agent answers from its cache in an outage."""
        for agent in self.agents:
            if agent.running:
                self._assert_works_at(agent, f"probe-{uuid.uuid4().hex[:8]}")

    def _assert_works_at(self, agent: AgentHost, name: str) -> None:
        with self.http_client(agent) as client:
            assert retry(lambda: client.kv_put(f"report/{name}", b""), f"a write at {agent.name}").ok
            with pytest.raises(DeniedError):
                retry(lambda: client.kv_put(name, b""))
        agent.register(name)
        wait_for(lambda: agent.resolve(name) == {agent.address}, f"a new service of {agent.name} in DNS")
