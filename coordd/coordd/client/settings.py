"""Where a client finds its cluster: servers, agent and token, from arguments or the environment."""

import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TypeAlias

from coordd.access.token_file import read_secret
from coordd.errors import ConfigError, InvalidError
from coordd.settings.formats import SEED_ADDRESS, is_ip, without_quotes
from coordd.transport.security import check_key

_AGENT, _SERVERS, _TOKEN, _TOKEN_FILE = "COORD_AGENT", "COORD_SERVERS", "COORD_TOKEN", "COORD_TOKEN_FILE"
IPC = "ipc://"

Addresses: TypeAlias = Iterable[tuple[str, str] | str]
"""Servers, each as `host:port@KEY` or as a pair of address and public key."""

_MAX_S = 1e10


def clock() -> float:
    """Return seconds of a clock that also counts while the host is suspended, as TTLs do."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def seconds(value: object) -> float:
    """Return a number of seconds. Raises: InvalidError if the client's thread can't use it."""
    if not isinstance(value, int | float) or not abs(value) <= _MAX_S:
        raise InvalidError(f"a duration must be a number of seconds, not {value!r}")
    return value


def seeds(servers: Addresses, agent: str) -> dict[str, str]:
    """Return the servers as address → public key, or the agent as path → "". Raises: ConfigError if
    neither or both are given, or if one is malformed."""
    listed = [_pair(item) for item in ([servers] if isinstance(servers, str) else servers)]
    if agent and listed:
        raise ConfigError("give either servers or an agent's path, not both")
    if agent:
        agent = IPC + agent if agent.startswith("/") else agent
        if agent.startswith(("http://", "https://")):
            raise ConfigError("agent is a URL, not a socket: use HttpClient, or COORD_HTTP with connect()")
        if not agent.startswith(IPC) or agent == IPC:
            raise ConfigError(f"agent {agent!r} is not of the form ipc:///path")
        return {agent: ""}
    if not listed:
        raise ConfigError(
            f"no server is known: set {_AGENT} to ipc:///path, or {_SERVERS} to host:port@KEY,…; "
            "to use an agent over HTTP, call connect() or connect_async()"
        )
    return {_checked(address): check_key(key) for address, key in listed}


def shadowed_keys(servers: Addresses) -> dict[str, str]:
    """Return the keys that `seeds` drops, because a later server has the same address."""
    listed = [_pair(item) for item in ([servers] if isinstance(servers, str) else servers)]
    last = dict(listed)
    return {_checked(address): check_key(key) for address, key in listed if key != last[address]}


def _checked(address: str) -> str:
    """Return the address in its usual form. Raises: ConfigError if it is malformed."""
    host, _, port = address.rpartition(":")
    if ":" in host and is_ip(host):  # an IPv6 address without brackets has always been accepted
        address = f"[{host}]:{port}"
    if (problem := SEED_ADDRESS.find_error(address)) is not None:
        raise ConfigError(f"address {address!r} {problem}: it must be {SEED_ADDRESS.text}")
    return address


def _pair(server: object) -> tuple[str, str]:
    """Split a server into address and public key. Raises: ConfigError."""
    match server:
        case (str(address), str(key)):
            return address, key
        case str() if "@" in server:
            address, _, key = server.partition("@")
            return address, key
    raise ConfigError(f"{server!r} is not of the form host:port@KEY")


def from_environment(environ: Mapping[str, str]) -> tuple[list[tuple[str, str]], str, str]:
    """Return (servers, agent, token) from the environment. COORD_SERVERS, of the form
    `host:port@KEY,…`, takes precedence over COORD_AGENT, as in coordctl. COORD_TOKEN takes
    precedence over COORD_TOKEN_FILE. Raises: ConfigError, which names the variable."""
    values = {name: without_quotes(environ.get(name, "")) for name in (_AGENT, _SERVERS, _TOKEN, _TOKEN_FILE)}
    token = values[_TOKEN]
    if not token and (path := values[_TOKEN_FILE]):
        token = read_secret(Path(path), f"{_TOKEN_FILE}: {path}")
    items = filter(None, (part.strip() for part in values[_SERVERS].split(",")))
    try:
        servers = [_pair(item) for item in items]
        return servers, "" if servers else values[_AGENT], token
    except ConfigError as error:
        raise ConfigError(f"{_SERVERS}: {error}") from None
