"""Checks that the configuration file, key file and data directory belong to the same server and
cluster.

Peers would reject a server with an unexpected key, and its own log would not show why. So such a
server refuses to start. Each mismatch is a ConfigError that names both values.

A server's key may have been rotated while it was down. So it may start with a key that its data
directory does not know, and exits if the leader reports that key as wrong (`server_discovery.py`).
"""

from collections.abc import Iterable, Sequence

from coordd.errors import ConfigError, InUseError
from coordd.processes.advice import shell_command
from coordd.processes.data_dir import UNNAMED_HOSTS, server_in
from coordd.processes.file_access import exists
from coordd.server.peers.key_rotation import keys_of
from coordd.server.settings import ServerSettings
from coordd.storage.examine import DATABASE
from coordd.storage.files import prepare_directory, write_durably
from coordd.transport.security import KeyPair, generate, is_there, key_file_text, load_key_file
from coordd.types import Configuration, Member, ServerId


def require_own_name(settings: ServerSettings) -> None:
    """Check a name derived from the host name against the data directory and the server list.

    Raises: InUseError, so that systemd restarts the server: a host may get its final name a few
    seconds after booting.
    """
    if not settings.has_hosts_name:
        return
    name, known = settings.name, server_in(settings.data_dir)
    if known not in ("", name):
        raise InUseError(
            f"{settings.data_dir} belongs to server {known}, and this host is called {name}: if it is the same server, set"
            f' name = "{known}"; if not, use another data directory'
        )
    if not known and name in UNNAMED_HOSTS and settings.expected_names and name not in settings.expected_names:
        raise InUseError(
            f"this host is called {name}, which is not one of {', '.join(settings.expected_names)}: rename it or set name"
        )


def own_key_pair(settings: ServerSettings) -> KeyPair:
    """Return the pair in the key file. A server that shares a secret with the others creates the
    file at its first start. Raises: ConfigError, StorageError."""
    path = settings.key_file
    if settings.has_secret and not is_there(path) and not exists(settings.data_dir / DATABASE):
        if path.parent == settings.data_dir:
            prepare_directory(settings.data_dir)
        write_durably(path, key_file_text(generate()).encode())
    return load_key_file(path)


def require_listed_key(settings: ServerSettings, public_key: str) -> None:
    """Raise ConfigError if the key file does not match this server's entry in `[[servers]]`. Call
    this only before bootstrap, since the list may later hold an outdated key."""
    for number, entry in enumerate(settings.servers):
        if entry.name == settings.name and entry.public_key != public_key:
            raise ConfigError(
                f"key file {settings.key_file} holds the public key {public_key}, but servers[{number}].public_key"
                f" of {settings.name} is {entry.public_key}: one of them belongs to another server"
            )


def was_removed(me: ServerId, configurations: Sequence[Configuration]) -> bool:
    """Return whether an earlier configuration includes this server but the last one does not. They
    are ordered oldest first. The result is derived rather than tracked, since a lagging server may
    receive all of them in one message."""
    if not configurations or configurations[-1].member(me) is not None:
        return False
    return any(configuration.member(me) is not None for configuration in configurations)


def require_membership(
    settings: ServerSettings, me: ServerId, public_key: str, configuration: Configuration | None
) -> None:
    """Raise ConfigError if the data directory belongs to another cluster or has another key for
    this server. The key is not checked if there are other members, which may know of a rotation."""
    if configuration is None:
        return
    if configuration.cluster_name != settings.cluster_name:
        raise ConfigError(
            f"data_dir {settings.data_dir} belongs to cluster {configuration.cluster_name!r}, but cluster_name is"
            f" {settings.cluster_name!r}: use another data directory, or the right name"
        )
    if all(member.id == me for member in configuration.members):
        require_key(
            settings,
            me,
            public_key,
            configuration.members,
            "if it is lost, name the new key in [[moved]] (docs/cluster.md)",
        )


def require_key(
    settings: ServerSettings, me: ServerId, public_key: str, members: Iterable[Member], advice: str = ""
) -> None:
    """Raise ConfigError if these members include this server under another key. A key that the
    configuration file declares as new in [[moved]] is accepted."""
    if any((entry.name, entry.public_key) == (settings.name, public_key) for entry in settings.moved):
        return
    for member in members:
        if member.id == me and public_key not in keys_of(member):
            change = shell_command("coordctl operator raft change-key {} --public-key '{}'", settings.name, public_key)
            default_advice = f"register the new key: {change}"
            raise ConfigError(
                f"key file {settings.key_file} holds the public key {public_key}, but the cluster knows {settings.name}"
                f" by {member.public_key}: use that key file, or {advice or default_advice}"
            )
