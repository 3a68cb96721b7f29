"""Operator advice for a server that has no configuration."""

from collections.abc import Iterable

from coordd.processes.advice import shell_command
from coordd.resolver.host_address import advertise_address
from coordd.server.members.lookup import unique_name
from coordd.server.peers.foreign_clusters import HOW_TO_DECIDE
from coordd.server.settings import ServerSettings
from coordd.types import Member, ServerId

CONTACTED_BY_PEERS = (
    "not bootstrapping, because other servers are connecting to this one and its cluster probably exists: replace"
    " `bootstrap` and [[servers]] with a [join] that names a member, and restart; if there is no such cluster, set"
    " bootstrap_wait_ms = 0"
)
_ONLY_LISTED_SERVER = (
    "this server belongs to no cluster yet: if its cluster exists, replace any `bootstrap` and [[servers]] with a [join]"
    " that names a member, and restart; only for a new cluster, run `coordctl operator raft bootstrap`"
)
"""Such a server knows no other server's key, so `add-peer` can't reach it."""


def bootstraps_alone(name: str) -> str:
    """Warn of a server whose settings have outlived the cluster's growth."""
    return (
        f"{name} would bootstrap a second cluster if it lost its disk while the other servers are unreachable: set"
        " expect = 0 in its file and list all servers in `join`, or remove `bootstrap`; then restart it"
    )


def waits_for_operator(name: str) -> str:
    return f"server {name} does not bootstrap automatically, and waits for `coordctl operator raft bootstrap`"


def has_heard_of(name: str, cluster_name: str, cluster_id: str) -> str:
    return (
        f"server {name} has heard of a cluster named {cluster_name}, {cluster_id}, and does not bootstrap another: start"
        " the servers of that cluster, and name one in `join`; only if all its data is permanently lost, run"
        " `coordctl operator raft bootstrap --force`"
    )


def is_in_contact(name: str, cluster_name: str) -> str:
    return (
        f"server {name} is in contact with a cluster named {cluster_name}, so its data still exists: join that cluster,"
        " or run `coordctl operator recover` if it has lost its quorum; to abandon it, stop all its servers, and try again"
        " a few seconds later"
    )


def add_peer(member: Member, *, replaces: bool | str, standby: bool = False) -> str:
    """Return the command that adds this server. `replaces` is the member that it replaces, or True
    for the member of the same name."""
    replaced = " --replaces {}" if replaces else ""
    role = " --standby" if standby else ""
    return shell_command(
        "coordctl operator raft add-peer {}" + replaced + " --raft {} --client {} --public-key '{}'" + role,
        member.name,
        *([member.name if replaces is True else replaces] if replaces else []),
        member.raft_address,
        member.client_address,
        member.public_key,
    )


def has_other_data(name: str) -> str:
    """Explain why a server with another cluster's data can't be added. It may hold the only copy of
    that data."""
    return f"server {name} has the data of another cluster, or of an earlier bootstrap of this one: {HOW_TO_DECIDE}"


def next_step(
    settings: ServerSettings,
    me: ServerId,
    public_key: str,
    cluster_id: str,
    members: Iterable[Member],
    answer: str | None = "",
    heard_of: str = "",
) -> str:
    """Return what an operator must do for a server without a configuration, such as one with an
    empty data directory.

    - `cluster_id` is the cluster in which its data directory was used, or "".
    - `members` are the cluster's members, as reported by other servers.
    - `answer` is why the leader does not admit this server: "" if it gave no reason, None while its
      response is pending.
    - `heard_of` is the id of a cluster that this server has heard of, perhaps before a restart.
    """
    name, by_id = settings.name, {member.id: member for member in members}
    raft_address, client_address = (
        advertise_address(settings.raft_advertised),
        advertise_address(settings.client_advertised),
    )
    own = Member(me, raft_address, client_address, public_key, voter=False)
    if me in by_id or (cluster_id and not by_id):
        empty = "this server has an empty log: it is waiting to catch up from its cluster's leader"
        alone = "if there are no other servers, move its data directory away, restart it, and restore a backup"
        return f"{empty}; {'no action is needed' if by_id else alone}"
    if not by_id and heard_of and name in settings.initial_names:
        return has_heard_of(name, settings.cluster_name, heard_of)
    if not by_id and name in settings.expected_names:
        return _awaited(settings)
    if not by_id and len(settings.servers) == 1:
        return _ONLY_LISTED_SERVER
    if by_id and settings.has_secret and answer != "":
        return answer or f"this server has asked the cluster of {', '.join(_names(by_id.values()))} to admit it"
    earlier = next((member for member in by_id.values() if member.name == name), None)
    occupant = next((member for member in by_id.values() if member.raft_address == raft_address), None)
    if earlier is None and occupant is not None:
        replace = add_peer(own, replaces=unique_name(occupant, by_id.values()), standby=bool(occupant.standby))
        return f"this server has the address of the member {occupant.name}: if that one is lost, `{replace}`"
    if earlier is None:
        add = f"`{add_peer(own, replaces=False)}`"
        if by_id:
            return f"this server is not a member of the cluster of {', '.join(_names(by_id.values()))}: {add} adds it"
        bootstrap = "" if settings.join else "`coordctl operator raft bootstrap` creates one, "
        return f"this server belongs to no cluster yet: {bootstrap}{add} adds it to another"
    replace = f"`{add_peer(own, replaces=True, standby=bool(earlier.standby))}`"
    if (earlier.raft_address, earlier.public_key) == (raft_address, public_key):
        return f"the cluster expects the data that {name} had before: if it is lost, {replace}"
    return (
        f"the cluster has another server {name}, at {earlier.raft_address}: give this one another name, or, if that one is lost,"
        f" {replace}"
    )


def _awaited(settings: ServerSettings) -> str:
    """Return what one of the servers in `expect` waits for, if it knows of no cluster."""
    if not settings.auto_bootstrap:
        return (
            "this server belongs to no cluster yet: if its cluster exists, name a running member in `join`; only for a"
            f" new cluster of {', '.join(settings.expected_names)}, run `coordctl operator raft bootstrap`"
        )
    others = [other for other in settings.expected_names if other != settings.name]
    if not others:
        return "this server bootstraps a cluster unless it hears of one within bootstrap_wait_ms"
    return f"this server bootstraps a cluster as soon as it has reached {', '.join(others)}"


def _names(members: Iterable[Member]) -> list[str]:
    return sorted({member.name for member in members})
