"""A cluster that denies by default, and the agent that the neighbours share."""

import hashlib
import json
from contextlib import ExitStack

from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from tests.e2e.neighbours import noise, quiet
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.ports import own_ports


def enable_access_control(cluster: ServerCluster) -> None:
    """Create the tokens `management`, `quiet` and `noisy`, and those of `noise.READERS`."""
    with cluster.client() as client:
        client.write(AclBootstrap("root", hashlib.sha256(b"management").digest()))
    with cluster.client(token="management") as client:
        for name, rules in (("quiet", quiet.RULES), ("noisy", noise.RULES)):
            client.write(AclPutPolicy(name, json.dumps(rules)))
            client.write(AclPutToken(f"{name}-accessor", hashlib.sha256(name.encode()).digest(), (name,)))
        for name in noise.READERS:
            client.write(AclPutToken(f"{name}-accessor", hashlib.sha256(name.encode()).digest(), ("noisy",)))


def start_agent(stack: ExitStack, cluster: ServerCluster) -> tuple[AgentProcess, str]:
    """Start an agent with the management token, and return it with the address of its etcd API."""
    agent, address = AgentProcess(cluster, "a"), f"127.0.0.1:{own_ports(1)[0]}"
    (token_file := agent.directory / "token").touch(0o600)
    token_file.write_text("management")
    agent.configure(f'token_file = "{token_file}"\n[etcd]\naddress = "{address}"')
    agent.start()
    stack.callback(agent.kill)
    return agent, address
