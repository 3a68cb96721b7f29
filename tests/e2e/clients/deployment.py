"""Three servers with access control, the agents and the proxy of the contract suite."""

import hashlib
import json
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path

from coordd.client import Client
from coordd.messages.command import AclBootstrap, AclDeleteToken, AclPutPolicy, AclPutToken
from coordd.messages.keyspace import SetHistory
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.nginx import proxy
from tests.support.released import unpack

ROOT_TOKEN = "root"
PREFIX = "app-"
"""The application's token may use only names with this prefix."""
POLICIES = {
    "app": {
        "key_prefix": {PREFIX: "write", f".jobs/{PREFIX}": "write"},
        "lock_prefix": {PREFIX: "write"},
        "service_prefix": {PREFIX: "write"},
        "node_prefix": {PREFIX: "write", "": "read"},
        "session_prefix": {"": "write"},
    },
    "agent": {"node_prefix": {"": "read", "host-": "write"}, "service_prefix": {"": "write"}},
}


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


class Deployment:
    """The running programs. The released agent and the proxy start on first use."""

    def __init__(self, cluster: ServerCluster, admin: Client, stack: ExitStack) -> None:
        self.cluster = cluster
        self.admin = admin
        self._stack = stack
        admin.write(AclBootstrap(ROOT_TOKEN, _hash(ROOT_TOKEN)))
        admin.write(SetHistory(first_use=True))
        for name, rules in POLICIES.items():
            admin.write(AclPutPolicy(name, json.dumps(rules)))
        self.token_file = cluster.directory / "app.token"
        self.token_file.write_text(self.create_token())
        self.agent = self._start_agent("host-new")

    @cached_property
    def released_agent(self) -> AgentProcess:
        (source := self.cluster.directory / "released").mkdir()
        return self._start_agent("host-old", unpack(source))

    @cached_property
    def proxy_url(self) -> str:
        (directory := self.cluster.directory / "nginx").mkdir()
        return self._stack.enter_context(proxy(directory, self.agent.http))

    def create_token(self, policy: str = "app") -> str:
        """Create a token, and return its secret, which is also its accessor."""
        secret = str(uuid.uuid4())
        self.admin.write(AclPutToken(secret, _hash(secret), (policy,)))
        return secret

    def rotate_token(self) -> None:
        """Replace the token in the application's file, and delete the old token."""
        old, new_file = self.token_file.read_text(), self.token_file.with_suffix(".new")
        new_file.write_text(self.create_token())
        new_file.replace(self.token_file)
        self.admin.write(AclDeleteToken(old))

    def _start_agent(self, name: str, source: str = "") -> AgentProcess:
        agent = self._stack.enter_context(AgentProcess(self.cluster, name, source=source))
        (agent.directory / "token").touch(0o600)
        (agent.directory / "token").write_text(self.create_token("agent"))
        agent.configure('token_file = "token"')
        agent.start()
        return agent


@contextmanager
def deploy(directory: Path) -> Iterator[Deployment]:
    with ExitStack() as stack:
        cluster = stack.enter_context(ServerCluster(directory, extra="raft = {heartbeat_ms = 100, election_ms = 1000}"))
        cluster.bootstrap()
        yield Deployment(cluster, stack.enter_context(cluster.client(token=ROOT_TOKEN)), stack)
