"""The requests of a setup to the servers and to this host's agent.

They use the servers of a ticket or of this host's files, whatever the shell's variables name.
"""

import errno
import hmac
import secrets
import socket
import time
import uuid
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, suppress
from pathlib import Path
from typing import Any

from coordd.access.consul_rules import read_rules
from coordd.access.sealing import hash_of
from coordd.errors import ConfigError, CoorddError, DeniedError, NoLeaderError
from coordd.messages.acl import AclSetPolicy, AclSetToken, Grants
from coordd.messages.client import AddServerRequest, BootstrapRequest, Info, InfoRequest, Ok, Servers, ServersRequest
from coordd.messages.command import Done
from coordd.messages.query import ListPolicies, ListTokens, Policies, ResolveToken, TokenInfo, TokenRules, Tokens
from coordd.messages.timeline import ACCESS_KINDS, KEPT_EVENTS, MAX_ROWS, ListTimeline, Timeline
from coordd.processes.advice import shell_command
from coordd.resolver.host_address import advertise_address, source_towards
from coordd.resolver.hosts import is_numeric
from coordd.settings.formats import JOIN_PORT, split_host_port, split_seed
from coordd.transport.security import load_key_file
from coordd.types import ServerId, server_name
from coordd_cli.access.backup_policy import POLICY, RENAMED_POLICY, RULES, TOKEN_DESCRIPTION, backup_policy
from coordd_cli.access.join_tokens import join_token_command
from coordd_cli.access.token_names import accessor_of
from coordd_cli.core.connect import Link
from coordd_cli.core.layout import ETC, SERVER, Facts
from coordd_cli.core.settings import CliSettings, Resolved
from coordd_cli.setup import migration, plan
from coordd_cli.setup.run import NotYetError
from coordd_cli.setup.tickets import AgentTicket, LocalTicket, ServerTicket, join_ports

TICKET_HOURS = 24.0
_PROBE_S = 3.0
_DENIED = "denied"
_NANOSECONDS = 10**9


def connect(
    ticket: ServerTicket | AgentTicket, token: str = "", timeout: float = _PROBE_S
) -> AbstractContextManager[Link]:
    return _link(settings_for(ticket, token, timeout).settings)


def settings_for(ticket: ServerTicket | AgentTicket, token: str, timeout: float) -> Resolved:
    return Resolved(CliSettings(servers=tuple(join_ports(ticket)), token=token, timeout_s=timeout), {}, {})


def _link(settings: CliSettings) -> AbstractContextManager[Link]:
    return closing(Link(Resolved(settings, {}, {}), lasting=True))


def find(ticket: ServerTicket | AgentTicket) -> Servers | None:
    """Return the members of the ticket's cluster, or None if no server that answers knows one."""
    with suppress(CoorddError), connect(ticket) as link:
        if (cluster := link.request(ServersRequest(), Servers)).cluster_id:
            return cluster
    return None


def answers(address: str) -> bool:
    """Return whether any program accepts a connection at this address."""
    with suppress(OSError, ValueError), socket.create_connection(split_host_port(address), _PROBE_S):
        return True
    return False


def unreachable(join: Sequence[str], cluster: Servers | None = None, *, with_raft: bool = True, own: str = "") -> str:
    """Return a sentence on the ports that don't answer, or "": those of the members, or else the join ports.
    The member named `own` is not probed."""
    targets = list(map(split_seed, join))
    if cluster is not None:
        targets = [(server_name(server.id), server.client_address) for server in cluster.servers]
        targets += [(server_name(server.id), server.raft_address) for server in cluster.servers if with_raft]
        targets = [(name, address) for name, address in targets if name != own]
    with ThreadPoolExecutor(len(targets) or 1) as threads:
        results = list(threads.map(answers, (address for _, address in targets)))
    silent = [
        f"{name or 'a server'} at {address}" for (name, address), ok in zip(targets, results, strict=True) if not ok
    ]
    return f"can't reach {', '.join(sorted(silent))}" if silent else ""


def _own_key(facts: Facts) -> str:
    """Return the public key of this host's server, which must have started once. Raises: ConfigError."""
    default = Path(facts.settings.get("data_dir", SERVER.data_dir), "server.key")
    return load_key_file(ETC / facts.settings.get("key_file", default)).public


def _own_client_port(facts: Facts) -> str:
    return f"{plan.local_address(facts.settings, 'client_address', f'0.0.0.0:{SERVER.ports[1]}')}@{_own_key(facts)}"


def is_foreign(address: str) -> bool:
    """Return whether this host lacks an address, as it does behind NAT. An unknown name is not foreign."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def is_ipv6_only_name(host: str) -> bool:
    """Return whether a host name resolves, but to no IPv4 address."""
    with suppress(OSError, UnicodeError):
        return ":" not in host and all(family == socket.AF_INET6 for family, *_ in socket.getaddrinfo(host, None))
    return False


def via_loopback(ticket: ServerTicket, facts: Facts) -> LocalTicket:
    """Return the ticket for this host's own connections. A join port only names the advertised addresses,
    so behind NAT the ticket also has the server's client port."""
    client_port = ""
    if is_foreign(facts.settings.get("client_advertise") or plan.listed_address(ticket, facts) or ""):
        with suppress(ConfigError):  # the server has no key before its first start
            client_port = _own_client_port(facts)
    return plan.via_loopback(ticket, facts.name, facts.settings, client_port)


def bootstrap(facts: Facts, token: str) -> None:
    """Send a bootstrap request to this host's server."""
    with _link(CliSettings(servers=(_own_client_port(facts),), token=token)) as link:
        link.request(BootstrapRequest(force=False), Ok)


def source_address(cluster: Servers) -> str:
    """Return this host's address towards the members, or ""."""
    return next(filter(None, (source_towards(server.raft_address) for server in cluster.servers)), "")


def add_request(facts: Facts, cluster: Servers) -> AddServerRequest:
    """Return the request that adds this host's server, in place of a member with its name or address."""
    name, settings = server_name(ServerId(facts.server_id)), facts.settings
    raft, client = (
        settings.get(f"{kind}_advertise") or advertise_address(settings.get(f"{kind}_address", f"0.0.0.0:{port}"))
        for kind, port in zip(("raft", "client"), SERVER.ports, strict=True)
    )
    names = {server.raft_address: server_name(server.id) for server in cluster.servers}
    replaced = name if name in names.values() else names.get(raft, "")
    return AddServerRequest(name, raft, client, _own_key(facts), replaces=replaced)


def may_have_been_member(link: Link, name: str, cluster_id: str) -> bool:
    """Return False if the timeline shows that no server of this name has joined since the cluster began.
    The id ends with that time. Earlier events belong to the lost cluster."""
    began, cursor, count = int(cluster_id[-10:], 16) * _NANOSECONDS, "", 0
    while count < KEPT_EVENTS:  # a full timeline has lost its oldest events
        page = link.read(ListTimeline(after=cursor, limit=MAX_ROWS), Timeline)
        recent = [event for event in page.rows if event.index and event.time >= began]
        if any((event.kind, event.name) == ("server", name) and event.what != "left" for event in recent):
            return True
        count += sum(event.kind not in ACCESS_KINDS for event in recent)  # changes of access have their own limit
        cursor = page.next
        if len(recent) < len(page.rows) or not cursor:
            break
    return count >= KEPT_EVENTS


def add_peer(facts: Facts, cluster: Servers) -> tuple[str, str]:
    """Return the command that adds this host's server, and the member that it would replace or ""."""
    request = add_request(facts, cluster)
    line = shell_command(
        "coordctl operator raft add-peer {} --raft {} --client {} --public-key '{}'",
        request.name,
        request.raft_address,
        request.client_address,
        request.public_key,
    )
    replaced = request.replaces
    if any(server.standby and server_name(server.id) == replaced for server in cluster.servers):
        line += " --standby"
    return f"{line} {shell_command('--replaces {}', replaced)}" if replaced else line, replaced


def current_join(ticket: ServerTicket, cluster: Servers, settings: Mapping[str, Any]) -> tuple[str, ...]:
    """Return a `join` with the cluster's present members. Host names and join ports come from this server's file."""
    listed = dict(map(split_seed, ticket.join))
    own_port = settings.get("join_listen_address", f":{JOIN_PORT}").rpartition(":")[2]
    seeds = []
    for server in cluster.servers:
        name, host = server_name(server.id), server.raft_address.rpartition(":")[0]
        address = listed.get(name, f"{host}:{own_port}")
        if is_numeric(address):
            address = f"{host}:{address.rpartition(':')[2]}"
        seeds.append(f"{name}={address if address.startswith('[') else address.removesuffix(f':{JOIN_PORT}')}")
    return tuple(seeds)


def new_secret() -> str:
    return secrets.token_urlsafe(24)


def first_join_secret(backup_secret: str) -> str:
    """Derive the first join token, so that a repeated run prints the same ticket. The backup token may create any."""
    return hmac.digest(backup_secret.encode(), b"join token", "sha256")[:16].hex()


def find_token(link: Link, secret: str) -> TokenInfo | None:
    accessor = accessor_of(secret)
    return next((info for info in link.read(ListTokens(accessor), Tokens).tokens if info.accessor == accessor), None)


def _is_policy_renamed(link: Link) -> bool:
    """Return whether an import has renamed the backup policy. An operator's own policy may have that name too."""
    return any(
        policy.text == RULES or backup_policy([policy], link.read(ListTokens(), Tokens).tokens)
        for policy in link.read(ListPolicies(RENAMED_POLICY, brief=True), Policies).policies
    )


def create_backup_token(link: Link, secret: str) -> None:
    policy = RENAMED_POLICY if _is_policy_renamed(link) else POLICY
    if not link.read(ListPolicies(policy, brief=True), Policies).policies:
        link.write(AclSetPolicy(str(uuid.uuid4()), policy, read_rules(RULES)[0], RULES), Done)
    if find_token(link, secret) is None:
        link.write(AclSetToken(accessor_of(secret), hash_of(secret), TOKEN_DESCRIPTION, grants=Grants((policy,))), Done)


def create_join_token(link: Link, secret: str, hours: float, policies: Sequence[str] = ()) -> None:
    if find_token(link, secret) is None:
        link.write(join_token_command(accessor_of(secret), secret, hours, policies, reusable=True), Done)


def agent_ticket(link: Link, servers: ServerTicket, secret: str) -> AgentTicket | None:
    """Return the ticket with this join token, or None if the token has expired or was deleted."""
    token = find_token(link, secret)
    if token is None or token.details.expires <= time.time_ns():
        return None
    expires = token.details.expires // _NANOSECONDS
    return AgentTicket(
        servers.cluster, servers.join, servers.key, secret, expires, origin=migration.origin(link, servers)
    )


def has_access_control(link: Link) -> bool:
    return link.read(ResolveToken(), TokenRules).enabled


def require_usable(ticket: AgentTicket, timeout: float) -> None:
    """Raise CoorddError unless an agent could join with the ticket. The cluster's clock decides its expiry."""
    remedy = "`coordctl setup ticket agent` on a server prints a new one"
    try:
        if find(ticket) is None:
            raise NoLeaderError(why_not_found(ticket))
        with connect(ticket, ticket.token, timeout) as link:
            if has_access_control(link) and not ticket.token:
                raise DeniedError("the ticket has no join token")
    except CoorddError as error:
        if 0 < ticket.expires <= time.time():
            raise ConfigError(f"the ticket expired at {utc(ticket.expires)}; {remedy}") from error
        if isinstance(error, DeniedError):
            raise ConfigError(f"the cluster {ticket.cluster} does not accept this ticket any more; {remedy}") from error
        raise


def why_not_found(ticket: ServerTicket | AgentTicket) -> str:
    ports = ", ".join(split_seed(seed)[1] for seed in ticket.join)
    return unreachable(ticket.join) or (
        f"the join ports at {ports} are open, but report no cluster: check that this host reaches the servers' port"
        f" {SERVER.ports[1]}, that the cluster is bootstrapped, and that its secret has not been rotated"
    )


def agent_metrics(facts: Facts) -> Mapping[str, Any]:
    path = ETC / facts.settings.get("local_socket", "/run/coordd/agent.sock")
    with _link(CliSettings(agent=path, timeout_s=_PROBE_S)) as link:
        return link.request(InfoRequest(), Info).figures


def joined_agent(facts: Facts) -> Mapping[str, Any]:
    """Return the metrics of this host's agent. Raises: NotYetError until it has registered its node."""
    metrics = agent_metrics(facts)
    if metrics["servers_connected"] and metrics["last_sync_ms"] >= 0 and metrics["token"] != _DENIED:
        return metrics
    missing = "" if metrics["servers_connected"] else unreachable(facts.settings.get("join", ()))
    raise NotYetError(missing or metrics["problem"] or "the agent has not registered its node yet")


def utc(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(seconds))
