"""Decides who an agent is: its node's name and id, its token, and the servers that it knows.

`decide` is pure. The agent calls it at startup, and `identity/enrolment.py` calls it again with the
cluster's facts until no action is left. The first matching row applies:

| The saved token | Other facts | Result |
|---|---|---|
| is from a finished rename | the former node is this host's, and dead | deregister that node |
| | it may be this host's, and is alive | wait |
| may write the name | the id is that of a node that it may not write | a new id |
| | | no change: the servers rename the node if needed |
| is missing | | enrol with a first secret |
| is unknown under the same name | the cluster accepts the pending secret, or a former one | that secret |
| | | enrol with the pending secret, or a new one |
| is another node's, or is unknown | the new secret is enrolled | that secret, and a new id |
| | enrolment was refused; the former node is this host's, and dead | keep the former name; enrol |
| | | enrol with a new secret |

Only a pending secret, which the cluster was never seen to accept, is enrolled. Any other may have
leaked and been deleted. Former secrets are kept, because a restore can make one valid again.

A clone holds its original's token, so a changed name proves nothing. The former node is this
host's only if it has the saved id and one of the host's marks, and dies soon after the rename.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias

import msgspec

from coordd.processes.data_dir import UNNAMED_HOSTS
from coordd.resolver.hosts import is_numeric
from coordd.settings.formats import JOIN_PORT

Action: TypeAlias = Literal["none", "enrol", "wait", "deregister"]
MAX_KEPT_SECRETS = 8


class Rename(msgspec.Struct, frozen=True):
    """An enrolment under a new name, saved so that it can continue after a crash."""

    name: str
    secret: str
    node_id: str
    former_token: str
    former_id: str
    """The id before the rename, or "" once its node has proved to be another host's."""
    kept_name: str = ""
    """The former name, while the agent runs under it."""


@dataclass(frozen=True, kw_only=True)
class Configured:
    """The settings, and the facts of the host."""

    node: str = ""
    hostname: str
    enrols: bool = False
    """Whether the agent obtains its token with a join token."""
    marks: frozenset[str] = frozenset()
    seeds: Mapping[str, str] = field(default_factory=dict)
    """`join` and `[[servers]]`, as address → public key."""
    join: frozenset[str] = frozenset()
    """The addresses of the seeds that are from `join`."""


@dataclass(frozen=True, kw_only=True)
class Saved:
    """The files in the data directory. A missing file is empty."""

    name: str = ""
    """The name that the settings or the host gave. The token may be for another one."""
    node_id: str = ""
    token: str = field(default="", repr=False)
    rename: Rename | None = field(default=None, repr=False)
    servers: Mapping[str, str] = field(default_factory=dict)
    seeds: Mapping[str, str] | None = None
    """The seeds at the time when `servers` were learned. Early versions did not save them."""
    raft_addresses: tuple[str, ...] = ()
    """The Raft addresses of `servers`. By default, a join port is on the same interface."""
    join_ports: frozenset[int] = frozenset()
    """The join ports that `servers` have reported."""
    pending_secret: str = field(default="", repr=False)
    """The secret that is being enrolled. Only a first one is `token` before the cluster accepts it."""
    kept_secrets: tuple[str, ...] = field(default=(), repr=False)
    """The secrets that this node has used, newest first. They are never enrolled again."""

    @property
    def other_secrets(self) -> tuple[str, ...]:
        """Return the secrets that may be valid if `token` is not. Removing the token's file asks for a new one."""
        if self.token in ("", self.pending_secret):
            return ()
        return tuple(secret for secret in (self.pending_secret, *self.kept_secrets) if secret not in ("", self.token))


@dataclass(frozen=True)
class Fresh:
    """Random values, used if the agent needs new ones."""

    node_id: str
    secret: str = field(repr=False)


@dataclass(frozen=True, kw_only=True)
class FormerNode:
    """The node that has the agent's id, or its id before a rename, under another name."""

    name: str
    is_writable: bool
    """Whether the token that was saved with that id may write the node."""
    marks: frozenset[str]
    is_dead: bool
    has_survived: bool = False
    """Whether it has stayed alive for longer than a node without an agent does."""


@dataclass(frozen=True, kw_only=True)
class Observed:
    """The cluster's facts."""

    status: Literal["valid", "other-node", "unknown", "acl-disabled"]
    """The status of the saved token."""
    former: FormerNode | None = None
    is_renamed: bool = False
    """Whether the previous run had another name."""
    is_new_secret_valid: bool = False
    was_refused: bool = False
    """Whether an attempt to enrol was refused, or had no join token."""
    accepted_secret: str = field(default="", repr=False)
    """The first of `Saved.other_secrets` that the cluster accepts."""


@dataclass(frozen=True)
class InitialServers:
    learned: Mapping[str, str]
    """Servers to use alongside the seeds."""
    fallback: Mapping[str, str]
    """Servers to use only if no seed responds."""
    is_same_cluster: bool
    """Whether the saved cluster id and the disk cache still apply."""
    join_ports: Mapping[str, str] = field(default_factory=dict)
    """The presumed join ports of the saved servers, with the new key, if all configured keys have changed.
    The handshake succeeds only at a server that has the new secret."""


@dataclass(frozen=True)
class Identity:
    name: str
    saved: Saved
    """The id, the token and the other files. They must be on disk before `action` begins."""
    servers: InitialServers
    action: Action


def decide(configured: Configured, saved: Saved, fresh: Fresh, observed: Observed | None = None) -> Identity:
    """Return the agent's identity. `observed` is None until the cluster has responded."""
    is_placeholder = configured.hostname in UNNAMED_HOSTS and saved.name
    name = configured.node or (saved.name if is_placeholder else configured.hostname)
    continues = configured.enrols and saved.node_id and saved.token and saved.rename and saved.rename.name == name
    saved = replace(
        saved, name=name, node_id=saved.node_id or fresh.node_id, rename=saved.rename if continues else None
    )
    action: Action = "none"
    if observed is not None:
        saved, action = _next_step(saved, fresh, observed, _own_node(observed.former, configured.marks))
    kept_name = saved.rename.kept_name if saved.rename else ""
    return Identity(kept_name or name, saved, _initial_servers(configured, saved), action)


def _own_node(node: FormerNode | None, marks: frozenset[str]) -> FormerNode | None:
    """Return the node if it may be this host's."""
    return node if node and node.is_writable and node.marks & marks and not node.has_survived else None


def _next_step(saved: Saved, fresh: Fresh, observed: Observed, own: FormerNode | None) -> tuple[Saved, Action]:
    rename, former = saved.rename, observed.former
    if rename and rename.secret == saved.token:
        if own and observed.status == "valid":
            return saved, "deregister" if own.is_dead else "wait"
        saved = replace(saved, rename=None)
        return (saved, "none") if observed.status == "valid" else _replace_secret(saved, fresh, observed)
    if observed.status == "valid":
        node_id = fresh.node_id if former and not former.is_writable else saved.node_id
        return replace(saved, node_id=node_id, rename=None, pending_secret=""), "none"
    is_renamed = observed.status == "other-node" or (observed.status == "unknown" and (rename or observed.is_renamed))
    if not saved.token or not is_renamed:
        return _replace_secret(replace(saved, rename=None), fresh, observed)
    rename = rename or Rename(saved.name, fresh.secret, fresh.node_id, saved.token, saved.node_id)
    if observed.is_new_secret_valid:
        rename = msgspec.structs.replace(rename, kept_name="")
        saved = replace(saved, pending_secret="", kept_secrets=())  # they are the former node's
        return replace(saved, node_id=rename.node_id, token=rename.secret, rename=rename), "wait"
    if own and own.is_dead and observed.was_refused:
        rename = msgspec.structs.replace(rename, kept_name=own.name)
    elif former and former.has_survived and not rename.kept_name:
        rename = msgspec.structs.replace(rename, former_id="")
    return replace(saved, rename=rename), "enrol"


def _replace_secret(saved: Saved, fresh: Fresh, observed: Observed) -> tuple[Saved, Action]:
    """Return the next step for an agent without a valid token, whose name is unchanged."""
    if not saved.token:
        return replace(saved, token=fresh.secret, pending_secret=fresh.secret), "enrol"
    if secret := observed.accepted_secret:
        kept = tuple(dict.fromkeys((secret, saved.token, *saved.kept_secrets)))[:MAX_KEPT_SECRETS]
        return replace(saved, token=secret, pending_secret="", kept_secrets=kept), "wait"
    return replace(saved, pending_secret=saved.pending_secret or fresh.secret), "enrol"


def _initial_servers(configured: Configured, saved: Saved) -> InitialServers:
    """Keep the learned servers unless the seeds were replaced, which moves the agent to another cluster."""
    servers, keys = saved.servers, set(configured.seeds.values())
    if saved.seeds == configured.seeds or not keys.isdisjoint(servers.values()):
        return InitialServers(servers, {}, bool(servers))
    if saved.seeds is None:
        return InitialServers({}, servers, bool(servers))
    if configured.join.isdisjoint(saved.seeds):
        return InitialServers({}, {}, is_same_cluster=False)
    if keys.isdisjoint(saved.seeds.values()):  # the secret was rotated, or `join` now leads to another cluster
        return InitialServers({}, {}, is_same_cluster=False, join_ports=_join_ports(configured, saved))
    return InitialServers(servers, {}, bool(servers))


def _join_ports(configured: Configured, saved: Saved) -> dict[str, str]:
    """Combine the hosts of the saved servers with the key of `join`, and with all known join ports.
    A server list may lack a server's own port, or have an outdated one."""
    hosts = [address.rpartition(":")[0] for address in (*saved.servers, *saved.raft_addresses) if is_numeric(address)]
    ports = {seed: seed.rpartition(":")[2] for seed in sorted(configured.join)}  # an SRV name has none
    return {
        f"{host}:{port}": configured.seeds[seed]
        for host in hosts
        for seed, named in ports.items()
        for port in (named if named.isdigit() else JOIN_PORT, *sorted(saved.join_ports))
    }
