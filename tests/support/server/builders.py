"""Builders for the identities, settings and messages that the server's tests use."""

from pathlib import Path
from typing import Any

import msgspec

from coordd.messages import levels
from coordd.messages.client import Write
from coordd.messages.command import Command, KvPut, encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.peer import Hello
from coordd.resolver.hosts import Resolver
from coordd.server.settings import ServerSettings
from coordd.types import ServerId, make_server_id, server_name


def expect[T](kind: type[T], value: object) -> T:
    """Assert that a value has this type, and return it."""
    assert isinstance(value, kind), value
    return value


def key(name: str) -> str:
    """Return a public key of 40 Z85 characters that is derived from a name."""
    return (name + "0" * 40)[:40]


def sid(name: str, incarnation: int = 1) -> ServerId:
    return make_server_id(name, f"{incarnation:032x}")


def hello(server: ServerId, *, cluster: str = "", cluster_name: str = "test", last: int = 0, name: str = "") -> Hello:
    return Hello(name or server_name(server), server, 1, cluster_name, cluster, last, level=levels.SUPPORTED)


def settings(directory: Path, **overrides: Any) -> ServerSettings:
    """Return the settings of server s1. It holds no upgrade, so the feature level rises by itself."""
    defaults = {"raft_address": "10.0.0.1:8310", "client_address": "10.0.0.1:8311", "key_file": directory / "key"}
    values = {**defaults, "upgrade_hold": False, **overrides}
    return ServerSettings(name="s1", cluster_name="test", data_dir=directory, **values)


def literal() -> Resolver:
    """Return a resolver that resolves every address to itself."""
    return Resolver(look_up=lambda address: (address,), start=lambda work: work())


def write(command: Command, **numbers: Any) -> Write:
    """Wrap a command in a request. `numbers` are the deduplication fields `client`, `number` and `lowest`."""
    return Write(msgspec.Raw(encode(command)), **numbers)


def put(key: str, value: bytes = b"v") -> bytes:
    """Return the log entry of a put without deduplication."""
    return encode_command(CommandHeader(1, 0, 0, 0), encode(KvPut(key, value)))
