"""Decides who an agent is: its node's name and id, its token, and the servers that it knows.

`decide` is pure. The agent calls it at startup, and `access/enrolment.py` calls it again with the
cluster's facts until no action is left. The first matching row applies:

| The saved token | Other facts | Result |
|---|---|---|
| is from a finished rename | the former node is this host's, and dead | deregister that node |
| | it may be this host's, and is alive | wait |
| may write the name | the id is that of a node that it may not write | a new id |
| | | no change: the servers rename the node if needed |
| is missing, or is unknown under the same name | | enrol with that secret, or a first one |
| is another node's, or is unknown | the new secret is enrolled | that secret, and a new id |
| | enrolment was refused; the former node is this host's, and dead | keep the former name; enrol |
| | | enrol with a new secret |

A clone holds its original's token, so a changed name proves nothing. The former node is this
host's only if it has the saved id and one of the host's marks, and dies soon after the rename.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias

import msgspec

from coordd.processes.data_dir import UNNAMED_HOSTS

Action: TypeAlias = Literal["none", "enrol", "wait", "deregister"]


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


@dataclass(frozen=True)
class KnownServers:
    learned: Mapping[str, str]
    """Servers to use alongside the seeds."""
    fallback: Mapping[str, str]
    """Servers to use only if no seed responds."""
    is_same_cluster: bool
    """Whether the saved cluster id and the disk cache still apply."""


@dataclass(frozen=True)
class Identity:
    name: str
    saved: Saved
    """The id, the token and the other files. They must be on disk before `action` begins."""
    servers: KnownServers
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
    return Identity(kept_name or name, saved, _known_servers(configured, saved), action)


def _own_node(node: FormerNode | None, marks: frozenset[str]) -> FormerNode | None:
    """Return the node if it may be this host's."""
    return node if node and node.is_writable and node.marks & marks and not node.has_survived else None


def _next_step(saved: Saved, fresh: Fresh, observed: Observed, own: FormerNode | None) -> tuple[Saved, Action]:
    rename, former = saved.rename, observed.former
    if rename and rename.secret == saved.token:
        if own and observed.status == "valid":
            return saved, "deregister" if own.is_dead else "wait"
        return replace(saved, rename=None), "none" if observed.status == "valid" else "enrol"
    if observed.status == "valid":
        node_id = fresh.node_id if former and not former.is_writable else saved.node_id
        return replace(saved, node_id=node_id, rename=None), "none"
    is_renamed = observed.status == "other-node" or (observed.status == "unknown" and (rename or observed.is_renamed))
    if not saved.token or not is_renamed:
        return replace(saved, token=saved.token or fresh.secret, rename=None), "enrol"
    rename = rename or Rename(saved.name, fresh.secret, fresh.node_id, saved.token, saved.node_id)
    if observed.is_new_secret_valid:
        rename = msgspec.structs.replace(rename, kept_name="")
        return replace(saved, node_id=rename.node_id, token=rename.secret, rename=rename), "wait"
    if own and own.is_dead and observed.was_refused:
        rename = msgspec.structs.replace(rename, kept_name=own.name)
    elif former and former.has_survived and not rename.kept_name:
        rename = msgspec.structs.replace(rename, former_id="")
    return replace(saved, rename=rename), "enrol"


def _known_servers(configured: Configured, saved: Saved) -> KnownServers:
    """Keep the learned servers unless the seeds were replaced, which moves the agent to another cluster."""
    servers, keys = saved.servers, set(configured.seeds.values())
    if saved.seeds == configured.seeds or not keys.isdisjoint(servers.values()):
        return KnownServers(servers, {}, bool(servers))
    if saved.seeds is None:
        return KnownServers({}, servers, bool(servers))
    if not configured.join.isdisjoint(saved.seeds):
        # Another key means a rotated secret, or a new cluster at the same addresses.
        return KnownServers(servers, {}, bool(servers) and not keys.isdisjoint(saved.seeds.values()))
    return KnownServers(learned={}, fallback={}, is_same_cluster=False)
