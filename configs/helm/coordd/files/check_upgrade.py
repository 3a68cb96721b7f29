"""Refuse an upgrade that could cost the quorum: check_upgrade.py SERVICE.NAMESPACE.svc.DOMAIN REPLICAS INSTALLED

REPLICAS is the number of servers after the upgrade, and INSTALLED that before it, or 0 if Helm can't look it up.

A rollout stops one server at a time, whatever the state of the others. The check needs COORD_SERVERS and no token: the
list of servers is public, and each server's /ready says whether it is healthy. The image may be of the previous
release.
"""

import http.client
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing

from coordd.client import Client
from coordd.errors import ConfigError, CoorddError
from coordd.types import server_name

DEADLINE_S, RETRY_S, PROBE_S = 20, 1, 2
HEALTH_PORT = 8313
NO_ADDRESS = "has no address"
OVERRIDE = "If this upgrade is the repair, repeat it with --no-hooks, or with upgradeCheck.enabled=false."


def check_tolerance(voters: Sequence[str], problems: dict[str, str]) -> str:
    """Return why a rollout is unsafe, or "". `problems` has the unhealthy servers by name."""
    healthy, quorum = sum(name not in problems for name in voters), len(voters) // 2 + 1
    if not problems or healthy > quorum:
        return ""
    reasons = "; ".join(f"{name} {problem}" for name, problem in sorted(problems.items()))
    return f"{healthy} of {len(voters)} voters are healthy, and a quorum is {quorum}: {reasons}"


def probe(host: str, port: int = HEALTH_PORT) -> str:
    """Return why a server is not ready, or ""."""
    try:
        with closing(http.client.HTTPConnection(host, port, timeout=PROBE_S)) as connection:
            connection.request("GET", "/ready")
            response = connection.getresponse()
            reason = response.read(200).decode(errors="replace").strip()
            return "" if response.status == http.client.OK else f"is not ready ({reason})"
    except socket.gaierror:
        return NO_ADDRESS
    except (OSError, http.client.HTTPException) as error:
        return f"does not respond ({error})"


def find_obstacle(client: Client, pods: Sequence[str], probe_pod: Callable[[str], str], installed: int = 0) -> str:
    """Return why a rollout is unsafe now, or "". `pods` are the servers' names after the upgrade."""
    try:
        cluster = client.servers()
    except CoorddError as error:
        return f"no server responds, or clusterKey or the cluster's secret is not the servers' ({error})"
    if not cluster.cluster_id:
        return "the servers belong to no cluster yet"
    names = [server_name(server.id) for server in cluster.servers]
    voters = [name for name, server in zip(names, cluster.servers, strict=True) if server.voter]
    problems = {}
    for name in voters:
        if name not in pods:
            problems[name] = "has no pod with this servers.replicas, so first run `coordctl operator raft remove-peer`"
        elif names.count(name) > 1:  # the pod answers for the new member
            problems[name] = "is being replaced"
        elif problem := probe_pod(name):
            problems[name] = problem
    # A server that waits to be added would give the cluster its tolerance back. Pods that the upgrade adds don't exist.
    for name in set(pods) - set(voters):
        if (problem := probe_pod(name)) and (problem != NO_ADDRESS or name in pods[:installed]):
            problems[name] = problem
    return check_tolerance(voters, problems)


def has_no_pods(host: str) -> bool:
    """Return whether DNS says that the headless service has no addresses. A failure of DNS is no such answer."""
    errors = []
    for name in (f"{host}.", host.partition(".")[0]):  # the short name resolves even if clusterDomain is wrong
        try:
            socket.getaddrinfo(name, None)
        except socket.gaierror as error:
            errors.append(error.errno)
        else:
            return False
    return errors[0] in (socket.EAI_NONAME, socket.EAI_NODATA)


def main(host: str, replicas: str, installed: str) -> None:
    # Argo CD also runs this hook before the installation.
    if has_no_pods(host):
        return
    service = host.partition(".")[0]
    pods = [f"{service}-{ordinal}" for ordinal in range(int(replicas))]
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            with Client.from_environment() as client:
                obstacle = find_obstacle(client, pods, lambda pod: probe(f"{pod}.{service}"), int(installed))
        except ConfigError as error:
            obstacle = f"the Secret {service} is missing, or clusterKey is invalid ({error})"
        if not obstacle:
            return
        if time.monotonic() > deadline:
            sys.exit(f"upgrade refused: {obstacle}. {OVERRIDE}")
        time.sleep(RETRY_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
