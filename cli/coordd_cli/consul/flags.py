"""Reads the command line of `consul agent`. Pure."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from coordd.errors import ConfigError
from coordd_cli.consul.conversion import put

_SWITCHES = """auto-reload-config bootstrap dev disable-host-node-id disable-keyring-file enable-local-script-checks
    enable-script-checks log-json non-voting-server read-replica rejoin server syslog ui"""
"""The flags that take no separate value."""
_SETTINGS = {
    "advertise": "advertise_addr",
    "advertise-wan": "advertise_addr_wan",
    "allow-write-http-from": "http_config.allow_write_http_from",
    "bind": "bind_addr",
    "client": "client_addr",
    "dc": "datacenter",
    "join": "start_join",
    "join-wan": "start_join_wan",
    "node": "node_name",
    "primary-gateway": "primary_gateways",
    "recursor": "recursors",
    "rejoin": "rejoin_after_leave",
    "serf-lan-bind": "serf_lan",
    "serf-wan-bind": "serf_wan",
    "syslog": "enable_syslog",
}
"""The flags whose setting has another name. `-NAME-port` is `ports.NAME`."""
_LISTS = frozenset(("allow-write-http-from", "recursor"))


class Flags(NamedTuple):
    paths: list[Path]
    """The files and directories of the configuration, in their order."""
    overrides: list[str]
    """The other flags, as texts of configuration files that follow those."""


def read_flags(arguments: Sequence[str], directory: Path) -> Flags:
    """Read the arguments after `agent`, of a process in this working directory. Raises: ConfigError."""
    paths, fragments, settings, rest = list[Path](), list[str](), dict[str, Any](), iter(arguments)
    for argument in rest:
        name, has_value, value = argument.lstrip("-").partition("=")
        if not argument.startswith("-"):
            raise ConfigError("Consul's command line has an argument without a known flag: use the form -NAME=VALUE")
        if name in _SWITCHES.split():
            value = str(not has_value or value.lower() in ("1", "t", "true")).lower()
        elif not has_value:
            value = next(rest, "")
        if name in ("config-dir", "config-file"):
            paths.append(directory / value)
        elif name == "hcl":
            fragments.append(value)
        elif name == "config-format" or (name, value) == ("dev", "true"):
            raise ConfigError(
                f"Consul runs with -{name}, which a migration does not support: restart it without that flag"
            )
        elif name == "node-meta":
            key, _, text = value.partition(":")
            settings.setdefault("node_meta", {})[key] = text
        elif name in _LISTS:
            fragments.append(_text(_setting(name), [value]))
        else:
            put(settings, _setting(name), value)
    return Flags(paths, [json.dumps(settings), *fragments])


def _setting(flag: str) -> str:
    name = flag.replace("-", "_")
    return _SETTINGS.get(flag) or (f"ports.{name.removesuffix('_port')}" if flag.endswith("-port") else name)


def _text(setting: str, value: Any) -> str:
    document: dict[str, Any] = {}
    put(document, setting, value)
    return json.dumps(document)
