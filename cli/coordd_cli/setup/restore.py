"""The parts of `setup cluster --restore` that a first setup lacks. `steps.py` puts them in order."""

import io
import time
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from coordd.access.token_file import secret_of
from coordd.errors import ConfigError
from coordd.messages import levels
from coordd.messages.client import Ok, Servers
from coordd.processes.advice import command_line
from coordd.settings.formats import split_seed
from coordd.transport.security import read_cluster_secret
from coordd.types import server_name
from coordd_cli.core import layout
from coordd_cli.core.layout import Facts
from coordd_cli.setup import cluster, plan
from coordd_cli.setup.run import NotYetError
from coordd_cli.setup.tickets import ServerTicket

_REQUEST_S = 30.0
_DISABLE = "run `systemctl disable --now coordd` on every old server, and repeat this command"


class RestoreSource(NamedTuple):
    """The backups, and the point in them to restore."""

    path: Path
    at: str
    cluster: str
    lower_indexes: bool = False
    """Whether to accept a clock that is behind the backups."""

    @property
    def options(self) -> str:
        """Return one line that identifies this restore."""
        words = [str(self.path.resolve()), "--at", self.at, *(["--cluster", self.cluster] if self.cluster else [])]
        return ascii(command_line(words))[1:-1]


def stored_secrets(facts: Facts) -> tuple[str, str]:
    """Return the cluster's secret and the management token. Raises: ConfigError."""
    if not facts.secret:
        read_cluster_secret(layout.SECRET)  # for its errors
    return facts.secret or facts.files[layout.SECRET].strip(), secret_of(
        facts.files[facts.root_token], str(facts.root_token)
    )


def require_no_old_servers(ticket: ServerTicket) -> None:
    """Raise ConfigError if an old server has a listed address. New servers need the ticket with the restored
    cluster's id, so before that exists, any server is an old one."""
    for seed in ticket.join:
        name, address = split_seed(seed)
        if not cluster.answers(address):
            continue
        if not ticket.restored:
            raise ConfigError(f"{name} answers at {address}, so the cluster may still exist: if it is lost, {_DISABLE}")
        if (members := cluster.find(replace(ticket, join=(seed,)))) and members.cluster_id != ticket.restored:
            raise ConfigError(f"{name} at {address} serves the cluster {members.cluster_id}: {_DISABLE}")


def build_empty(token: str) -> str:
    """Build the data directory from an empty backup, so that indexes follow the clock. Return the cluster's id."""
    from coordd.backups import offline_restore  # it loads the server, which no other setup needs
    from coordd.backups.archive_file import FORMAT, Archive, Meta
    from coordd.backups.with_groups import Backup

    empty = Archive(Meta(format=FORMAT, time=time.time_ns(), feature_level=levels.SUPPORTED), io.BytesIO())
    settings = offline_restore.read_settings(layout.SERVER.config, environ={})  # the unit does not get our variables
    # No earlier cluster of coordd has issued fencing tokens, so any clock will do.
    return offline_restore.restore(settings, Backup(empty), token, lower_indexes=True).cluster_id


def find(ticket: ServerTicket) -> Servers | None:
    """Return the restored cluster's members, if it runs. Raises: ConfigError if another cluster answers."""
    if (members := cluster.find(ticket)) and members.cluster_id != ticket.restored:
        raise ConfigError(
            f"the listed servers serve the cluster {members.cluster_id}, and not the restored {ticket.restored}:"
            f" get a new ticket there, or {_DISABLE}"
        )
    return members


def running(ticket: ServerTicket) -> Servers:
    """Return the restored cluster's members. Raises: NotYetError until it runs."""
    if (members := find(ticket)) is None:
        raise NotYetError(cluster.why_not_found(ticket))
    return members


def with_voters(ticket: ServerTicket, names: list[str]) -> Servers:
    """Return the members. Raises: NotYetError until all of these servers vote."""
    members = running(ticket)
    votes = {server_name(server.id): server.voter for server in members.servers}
    if absent := [name for name in names if name not in votes]:
        raise NotYetError(f"`coordctl setup server` has yet to add {', '.join(absent)}")
    if learners := [name for name in names if not votes[name]]:
        raise NotYetError(f"{', '.join(learners)} must catch up before voting")
    return members


def is_awaited(ticket: ServerTicket, facts: Facts, members: Servers) -> bool:
    """Return whether this host's server is listed, and has never been a member."""
    if not plan.listed_address(ticket, facts) or any(
        server_name(server.id) == facts.name for server in members.servers
    ):
        return False
    with cluster.connect(ticket, ticket.token, _REQUEST_S) as link:
        return not cluster.may_have_been_member(link, facts.name, members.cluster_id)


def add_self(ticket: ServerTicket, facts: Facts, members: Servers) -> bool:
    """Add this host's server if it is awaited, and replaces no member. Return whether it was added."""
    request = cluster.add_request(facts, members)
    if request.replaces or not is_awaited(ticket, facts, members):
        return False
    with cluster.connect(ticket, ticket.token, _REQUEST_S) as link:
        link.request(request, Ok)
    return True
