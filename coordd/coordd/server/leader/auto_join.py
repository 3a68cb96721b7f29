"""Decide whether to admit a server that knows the cluster's secret, and in which role.

`decide_admission` decides, and `Admissions` carries out the decision. A server without a leader
greets the others on their join ports. If its identity is not in the configuration, it is admitted
as if by `add-peer`, provided that:

  1. Autopilot's setting `admit` is on.
  2. The server has no data from another cluster, and was not removed from this one.
  3. Any member with the same name is an earlier incarnation: it has been silent for ten seconds,
     and no connection uses its key.
  4. The other healthy voters form a quorum. The earlier incarnation counts as a dead voter.
  5. No other server is about to become a voter.
  6. No other member has one of its addresses. But a silent member with the same Raft address counts
     as its earlier incarnation, if it has none by name.

Say voter s3 returns with an empty disk. The new s3 first becomes a learner, while the old one still
counts toward every quorum. Once the new one has caught up, one joint-consensus change swaps them
(`raft/membership.py`). So an empty disk never vouches for entries that the lost disk acknowledged.
If the old s3 reappears before the swap, autopilot removes the learner. A server with a new name
becomes a standby.

A Raft group admits exactly the members of its root cluster, even one that it has removed before.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from coordd.errors import BusyError, InvalidError, RequestError
from coordd.messages.bootstrap import JoinRequest
from coordd.messages.client import AddServerRequest, Error, ReplyBody
from coordd.processes.advice import shell_command
from coordd.raft.output import LogEvent
from coordd.resolver.hosts import Resolver
from coordd.server.consensus.node import Node
from coordd.server.leader.autopilot import Server
from coordd.server.leader.server_health import HealthWatch
from coordd.server.members.bootstrap_advice import add_peer, has_other_data
from coordd.server.members.lookup import occupants
from coordd.server.members.server_discovery import misses_leader
from coordd.server.peers.key_rotation import keys_of
from coordd.server.rpc.validation import require_newcomer
from coordd.types import Member, ServerId, server_name

SILENT_S = 10.0
"""How long an earlier incarnation must be silent before it is replaced. A restart takes less."""
_UNHEALTHY_S = 1.0
"""How long a voter may be silent, or its disk full, and still count as healthy."""
_MAX_SERVERS = 32
"""Cluster size at which the leader stops admitting new names automatically."""


class Membership(NamedTuple):
    """The leader's view of the cluster."""

    id: str
    admit: bool
    """Autopilot's setting `admit`."""
    servers: Sequence[Server]
    connected: Collection[ServerId]
    """Members whose keys are in use by a connection to the leader."""
    root_members: Collection[str] | None = None
    """In a Raft group, the names of the root cluster's members, if they are known."""
    occupants: Sequence[Member] = ()
    """The members with another name that have one of the new server's addresses."""


class Decision(NamedTuple):
    text: str
    """Why the server is not admitted. It stays the same as long as the reason does."""
    request: AddServerRequest | None = None
    """The request that admits the server."""


def decide_admission(here: JoinRequest, cluster: Membership) -> Decision | None:
    """Decide whether to admit a server that greets the leader. Returns None for a member."""
    name = here.member.name
    if any(peer.id == here.member.id for peer in cluster.servers):
        return None
    earlier = [peer for peer in cluster.servers if peer.name == name]
    if here.cluster_id not in ("", cluster.id):
        return Decision(has_other_data(name))
    was_removed = bool(here.cluster_id) and all(peer.silent < SILENT_S for peer in earlier)
    replaces: bool | str = bool(earlier)
    if cluster.occupants:
        if obstacle := _address_obstacle(earlier, cluster):
            return Decision(f"server {name} is not admitted: {obstacle}")
        earlier = [peer for peer in cluster.servers if peer.id == cluster.occupants[0].id]
        replaces = _unique_name(earlier[0], cluster)
    request = _addition(here.member, earlier)
    command = add_peer(here.member, replaces=replaces, standby=bool(earlier) and request.standby)
    if cluster.root_members is None and was_removed:
        return Decision(
            f"server {name} was removed from this cluster: stop it. If that was a mistake, type `{command}` instead"
        )
    if not cluster.admit:
        reason = "is not admitted automatically: autopilot's setting Admit is off"
    elif cluster.root_members is not None and name not in cluster.root_members:
        return Decision(f"server {name} is not a member of the root cluster")
    elif any(occupant.raft_address != here.member.raft_address for occupant in cluster.occupants):
        reason = f"is not admitted automatically: it shares an address with {replaces}, which may only have moved"
    elif obstacle := _obstacle(earlier[0].name if earlier else name, earlier, cluster):
        reason = f"is not admitted yet: {obstacle}"
    else:
        return Decision("", request)
    return Decision(f"server {name} {reason}. To add it now, type `{command}`")


def _unique_name(server: Server, cluster: Membership) -> str:
    return server.id if sum(peer.name == server.name for peer in cluster.servers) > 1 else server.name


def _address_obstacle(earlier: Sequence[Server], cluster: Membership) -> str:
    """Return why the server can't replace the members at its addresses, or ""."""
    ids = {member.id for member in cluster.occupants}
    owners = [peer for peer in cluster.servers if peer.id in ids]
    names = [_unique_name(peer, cluster) for peer in owners]
    taken = f"its address belongs to {' and '.join(names)}"
    if cluster.root_members is not None:
        return f"{taken}, until the root cluster has removed or moved that server"
    if any(member.is_departing for member in cluster.occupants):
        return f"{taken}, until that server has been removed"
    if any(peer.silent < SILENT_S for peer in owners):
        return f"{taken}, heard less than {SILENT_S:.0f} s ago; if both run, one of them needs another address"
    if earlier or len(owners) > 1:  # a server replaces only one member
        command = shell_command("coordctl operator raft remove-peer {}", names)
        return f"{taken}. If that server is permanently lost, type `{command}`"
    return ""


def _obstacle(name: str, earlier: Sequence[Server], cluster: Membership) -> str:
    """Return what the server has to wait for, or ""."""
    if any(peer.silent < SILENT_S for peer in earlier):
        heard = f"the {name} that the cluster knows was heard less than {SILENT_S:.0f} s ago"
        return f"{heard}; if both run, one of them needs another name"
    if any(peer.id in cluster.connected for peer in earlier):
        return f"a peer is connected with the key of the {name} that the cluster knows"
    voters = [peer for peer in cluster.servers if peer.voter]
    healthy = [peer for peer in voters if peer not in earlier and max(peer.silent, peer.full) < _UNHEALTHY_S]
    if 2 * len(healthy) <= len(voters):
        return "the other healthy voters are no majority"
    if any(peer.joining and peer not in earlier and peer.silent < SILENT_S for peer in cluster.servers):
        return "another server is about to become a voter"
    if not earlier and len(cluster.servers) >= _MAX_SERVERS:
        return f"the cluster has {len(cluster.servers)} servers"
    return ""


def _addition(new: Member, earlier: Sequence[Server]) -> AddServerRequest:
    """Return the request that admits the server, in the role of its earlier incarnation or as a
    standby."""
    # If there are two earlier incarnations, the non-voter is the newer one.
    old = next((peer for peer in earlier if not peer.voter), None) or next(iter(earlier), None)
    stands_by = old is None or (old.standby and not old.joining)
    return AddServerRequest(
        new.name,
        new.raft_address,
        new.client_address,
        new.public_key,
        learner=old is None or not (old.voter or old.joining),
        replaces=old.id if old else "",
        standby=stands_by,
    )


def most_are_lost(voters: Iterable[ServerId], greeted: Iterable[JoinRequest]) -> str:
    """Return what the operator has to do if too many voters came back with empty disks, or ""."""
    present = {here.member.name: here.member.id for here in greeted}
    voters = tuple(voters)
    lost = sorted(server_name(peer) for peer in voters if present.get(server_name(peer), peer) != peer)
    left = sorted({server_name(peer) for peer in voters} - {*lost})
    if not lost or 2 * len(left) > len(voters):
        return ""
    return (
        f"{' and '.join(lost)} came back without the cluster's data, and the other voters are not a quorum. If the old"
        f" disks are permanently lost, run `coordctl operator recover` on {' and '.join(left) or 'a server that has the data'}"
    )


_MAX_GREETINGS = 16
"""Maximum number of tracked servers, by name."""
_FORGET_S = 10.0
"""After this long without a greeting, a server has either joined or gone."""
_LOG_INTERVAL_S = 600.0


class Admissions:
    """Tracks servers that request admission. They ask once a second, so failures are retried."""

    def __init__(
        self,
        node: Node,
        health: HealthWatch,
        address_of: Callable[[Member, float], str],
        add: Callable[[AddServerRequest, Callable[[ReplyBody], None], float], None],
        resolver: Resolver | None = None,
    ) -> None:
        """Initialize. `add` starts adding a server, and calls back with the outcome."""
        self._node = node
        self._health = health
        self._address_of = address_of
        self._add = add
        self._resolver = resolver or Resolver()
        self._greeted: dict[str, tuple[JoinRequest, float]] = {}
        """The last greeting under each name, and its time."""
        self._unheard: dict[str, JoinRequest] = {}
        """Greetings since the last call of `run_once`."""
        self._reasons: dict[str, str] = {}
        """Why each server is not admitted, by name."""
        self._logged: dict[str, float] = {}

    def greeted(self, here: JoinRequest) -> str:
        """Record a greeting from a server without a leader. Returns why it is not admitted, or
        ""."""
        name, new = here.member.name, here.member
        try:  # operators may copy these texts into a command
            require_newcomer(AddServerRequest(name, new.raft_address, new.client_address, new.public_key))
        except InvalidError as error:
            return error.text
        if name in self._greeted and self._greeted[name][0].member != new:
            self._reasons.pop(name, None)  # its command has the key and addresses of the earlier greeting
        known = self._unheard.keys() | self._greeted.keys()
        if name in known or len(known) < _MAX_GREETINGS:
            self._unheard[name] = here
        return self._reasons.get(name, "")

    @property
    def reasons(self) -> list[str]:
        """Return why each waiting server is not admitted."""
        return sorted(set(self._reasons.values()))

    def run_once(self, now: float) -> None:
        """Process the greetings received since the last call."""
        new, self._unheard = self._unheard, {}
        self._greeted |= {name: (here, now) for name, here in new.items()}
        for name, (here, at) in list(self._greeted.items()):
            if now - at > _FORGET_S:
                del self._greeted[name]
                self._reasons.pop(name, None)
            elif self._node.leading and any(member.id == here.member.id for member in self._node.members):
                self._reasons.pop(name, None)  # a member no longer requests admission
        self._logged = {text: at for text, at in self._logged.items() if now - at < _LOG_INTERVAL_S}
        for here in new.values():
            if self._node.leading:
                self._decide(here, now)
            else:
                self._refuse(here.member.name, self._lost_majority(now), now)

    def _decide(self, here: JoinRequest, now: float) -> None:
        name, members, configuration = here.member.name, self._node.members, self._node.configuration
        servers = self._health.servers(now)
        if not servers or configuration is None:
            return
        others = [member for member in members if here.member.public_key not in keys_of(member)]
        connected = {member.id for member in others if self._address_of(member, now)}
        root = self._health.current_root(now)
        root_members = (*root.voters, *root.non_voters) if root is not None else None
        taken = occupants(members, name, (here.member.raft_address, here.member.client_address), self._resolver)
        verdict = decide_admission(
            here, Membership(configuration.cluster_id, self._health.info.admit, servers, connected, root_members, taken)
        )
        if verdict is None or verdict.request is None:
            self._refuse(name, verdict.text if verdict else "", now)
            return
        try:
            self._add(verdict.request, lambda reply: self._added(name, reply, now), now)
        except BusyError:
            pass
        except RequestError as error:
            self._refuse(name, error.text, now)

    def _added(self, name: str, reply: ReplyBody, now: float) -> None:
        self._refuse(name, reply.text if isinstance(reply, Error) else "", now)

    def _lost_majority(self, now: float) -> str:
        configuration = self._node.configuration
        if configuration is None or not misses_leader(self._node.raft.replica, now):
            return ""
        return most_are_lost(configuration.voters, [here for here, _ in self._greeted.values()])

    def _refuse(self, name: str, reason: str, now: float) -> None:
        """Keep the reason why a server is not admitted, or "" for none, and log it if it is new."""
        if not reason:
            self._reasons.pop(name, None)
            return
        self._reasons[name] = reason
        if reason not in self._logged:
            self._logged[reason] = now
            self._node.on_event(LogEvent("server not admitted", {"server": name, "reason": reason}))
