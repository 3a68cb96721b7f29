"""The servers of `coordctl dev`: their directories, ports and settings.

A single server shares the directory with the agent. Several servers have the subdirectories `s1`,
`s2` and so on, and the user may kill them: each has a file `pid` while it runs, and is started again
once a file `start` appears.
"""

import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import count, takewhile
from pathlib import Path

from coordd.errors import ConfigError
from coordd.processes.advice import shell_command
from coordd.processes.children import SINGLE_SERVER_RAFT, describe_exit
from coordd.processes.file_access import exists
from coordd.settings.config import read_toml
from coordd.testing.programs import LocalServer

_CONFIG = "server.toml"


def existing_homes(directory: Path) -> list[Path]:
    """Return the directories of the servers that an earlier run has configured."""
    if exists(directory / _CONFIG):
        return [directory]
    return list(takewhile(lambda home: exists(home / _CONFIG), (directory / f"s{number}" for number in count(1))))


def homes_in(directory: Path, wanted: int | None) -> list[Path]:
    """Return a directory for each server. An existing cluster keeps its size. Raises: ConfigError if
    another size is wanted."""
    existing = existing_homes(directory)
    if existing and wanted not in (None, len(existing)):
        raise ConfigError(f"option --servers {wanted}: the cluster in {directory} keeps its size of {len(existing)}")
    size = len(existing) or wanted or 1
    return [directory] if size == 1 else [directory / f"s{number}" for number in range(1, size + 1)]


def kept_ports(home: Path, wanted: tuple[int, int]) -> tuple[int, int] | None:
    """Return the Raft port and the client port that a server had before, or None for a new server.
    Raises: ConfigError if another one is wanted."""
    if not exists(home / _CONFIG):
        return None

    def kept(kind: str, requested: int) -> int:
        port = int(read_setting(home / _CONFIG, f"{kind}_address").rpartition(":")[2])
        if requested not in (0, port):
            raise ConfigError(f"option --{kind}-port {requested}: the cluster in {home} keeps its port {port}")
        return port

    return kept("raft", wanted[0]), kept("client", wanted[1])


def kept_setting(home: Path, setting: str, otherwise: str) -> str:
    """Return a server setting. An existing directory keeps its value, because the stored data
    contains it."""
    return read_setting(home / _CONFIG, setting) if exists(home / _CONFIG) else otherwise


def read_setting(file: Path, setting: str) -> str:
    """Return a setting that an earlier run has written. Raises: ConfigError."""
    if (value := read_toml(file).get(setting)) is None:
        raise ConfigError(f"{file} has no `{setting}`: restore the file, or give --data-dir an empty directory")
    return str(value)


def configure(servers: Sequence[LocalServer], datacenter: str) -> None:
    """Write the servers' configuration files. The first server bootstraps the cluster."""
    # Joined clusters know this one by the name of its datacenter.
    cluster_name = kept_setting(servers[0].directory, "cluster_name", datacenter)
    alone = {"bootstrap_wait_ms": 0, "raft": SINGLE_SERVER_RAFT} if len(servers) == 1 else {}
    entries = [server.entry for server in servers]
    for server in servers:
        # Nobody finalizes an upgrade of a kept data directory.
        own = {"bootstrap": server is servers[0], "upgrade_hold": False}
        server.configure(cluster_name, {**own, **alone, "servers": entries})


def forget(servers: Sequence[LocalServer], keep: Collection[Path] = ()) -> None:
    """Delete the configurations and data of servers that have never served, except the data
    directories in `keep`. Their configurations would keep the ports that are taken."""
    for server in servers:
        if server.data not in keep:
            shutil.rmtree(server.data, ignore_errors=True)
        server.config.unlink()


def kill_command(server: LocalServer) -> str:
    return shell_command("kill -KILL $(cat {})", server.directory / "pid")


def restart_command(server: LocalServer) -> str:
    return shell_command("touch {}", server.directory / "start")


def publish_pid(server: LocalServer) -> None:
    """Write the file `pid` of a running server, and remove that of a stopped one: another process
    may get its number."""
    file = server.directory / "pid"
    if server.running:
        file.write_text(f"{server.pid}\n", encoding="ascii")
    else:
        file.unlink(missing_ok=True)


def supervise(server: LocalServer) -> str:
    """Restart the server if the user has asked for that. Return what has changed since the last call,
    or ""."""
    with suppress(FileNotFoundError):
        (server.directory / "start").unlink()
        server.stop(timeout=5.0)
        server.start()
        publish_pid(server)
        return f"{server.name} was restarted"
    if not server.running and exists(server.directory / "pid"):
        publish_pid(server)
        return f"{server.name} ended with {describe_exit(server.process.returncode)}; to restart it: {restart_command(server)}"
    return ""
