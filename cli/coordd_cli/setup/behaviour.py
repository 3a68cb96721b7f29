"""Compares what a host's Consul really uses with the converted settings. Pure.

The files don't show a token that was set over HTTP, the result of an address template, or the host name at Consul's
start. `consul_host.observe` reads these from the running Consul.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias, get_args

from coordd.settings.formats import is_ip, split_host_port, with_port
from coordd_cli.consul.conversion import MISSING, Converted, Remark
from coordd_cli.consul.settings import node_name

Loss: TypeAlias = Literal["addresses", "default-token", "names", "protections", "runtime-files"]
LOSSES: tuple[Loss, ...] = get_args(Loss)
"""The values of `--accept-loss`."""

ANONYMOUS_SECRET = "anonymous"  # noqa: S105


class Observed(NamedTuple):
    """What the running Consul uses. Whatever could not be read is empty."""

    node: str = ""
    datacenter: str = ""
    address: str = ""
    default_token: str = ""
    listeners: Sequence[tuple[str, int]] = ()
    runtime_paths: Sequence[Path] = ()
    """The paths that systemd removes when Consul exits."""


class Difference(NamedTuple):
    loss: Loss
    text: str


def differences(observed: Observed, converted: Converted, agent: Mapping[str, Any]) -> Iterator[Difference]:
    """Yield what the switch would lose. `agent` is agent.toml as it will be, with the operator's edits."""
    yield from (Difference("protections", text) for text in converted.lost_protections)
    if observed.default_token not in ("", converted.secrets.get("http.token", ANONYMOUS_SECRET)):
        yield Difference(
            "default-token",
            "Consul's default token is only in its memory, so DNS and requests without a token would lose its"
            " permissions: set `acl.tokens.default` in Consul's files",
        )
    if observed.node and node_name(observed.node).lower() != (node := str(agent.get("node", ""))).lower() and node:
        yield Difference(
            "names", f"Consul's node is {observed.node}, but the agent's would be {node}: set `node_name` for Consul"
        )
    if observed.address and not _is_same_address(observed.address, own := agent.get("address", observed.address)):
        yield Difference(
            "addresses",
            f"Consul advertises {observed.address}, but the agent would advertise {own}: set `advertise_addr` in"
            " Consul's files to a plain address",
        )
    if lost := _lost_listeners(observed.listeners, converted.agent, agent):
        yield Difference(
            "addresses",
            f"Consul listens on {', '.join(lost)}, and the agent would not: write plain addresses into Consul's"
            " `client_addr` or `addresses`",
        )


def renamed_datacenter(datacenter: str, converted: str) -> Iterator[Difference]:
    if datacenter and datacenter.lower() != converted:
        yield Difference(
            "names",
            f"the datacenter {datacenter} would be renamed to {converted}, so DNS names and `?dc=` parameters with the"
            " old name would fail: change the programs that use it",
        )


def vanishing(paths: Iterable[Path], runtime_paths: Sequence[Path]) -> Iterator[Difference]:
    for path in paths:
        if any(map(path.is_relative_to, runtime_paths)):
            yield Difference("runtime-files", f"systemd removes {path} when Consul exits: move it to a lasting place")


def _is_same_address(first: str, second: str) -> bool:
    return ip_address(first) == ip_address(second) if is_ip(first) and is_ip(second) else first == second


def listeners(agent: Mapping[str, Any]) -> list[tuple[str, int]]:
    """Return the hosts and ports of an agent's DNS, HTTP and HTTPS."""
    dns, http = {"address": "127.0.0.1:8600", **agent.get("dns", {})}, agent.get("http", {})
    tables = (dns, http, http.get("tls", {}))
    addresses = [address for table in tables for address in (table.get("address"), *table.get("more_addresses", ()))]
    return [split_host_port(address) for address in addresses if address]


def _lost_listeners(
    observed: Iterable[tuple[str, int]], converted: Mapping[str, Any], agent: Mapping[str, Any]
) -> list[str]:
    def is_kept(host: str, port: int) -> bool:
        kept = [each for each, own_port in listeners(agent) if own_port == port]
        return any(each in ("0.0.0.0", "::") or _is_same_address(each, host) for each in kept)  # noqa: S104

    ports = {port for _, port in listeners(converted)}  # the others are for gossip, Raft and the service mesh
    return sorted({with_port(host, port) for host, port in observed if port in ports and not is_kept(host, port)})


def used_files(agent: Mapping[str, Any]) -> list[Path]:
    """Return the certificates and keys that an agent's settings name by absolute paths."""
    tables = (agent.get("http", {}).get("tls", {}), agent.get("checks", {}))
    paths = {Path(value) for table in tables for key, value in table.items() if key.endswith("_file")}
    return sorted(path for path in paths if path.is_absolute())


def setting_warnings(converted: Converted) -> tuple[list[str], list[str]]:
    """Return the warnings on Consul's settings that may need action, and the harmless ones."""
    dns = converted.agent["dns"]
    addresses = [dns.get("address", "127.0.0.1"), *dns.get("more_addresses", ())]
    serves_others = not all(address.startswith(("127.", "[::1]")) for address in addresses)
    important, harmless = list[str](), list[str]()
    for remark in converted.remarks:
        if text := _warning(remark, serves_others=serves_others):
            (harmless if remark.is_harmless else important).append(f"Consul's `{remark.setting}` {text}")
    return important, harmless


def _warning(remark: Remark, *, serves_others: bool) -> str:
    if remark.is_adapted:
        return f"becomes {remark.note}"
    if remark.setting.startswith("watches"):  # `--drop-watches` has accepted their loss
        return ""
    if remark.here.startswith("server.toml"):
        return f"is not carried over: its counterpart is {remark.here}"
    if remark.part == MISSING:
        return f"is not carried over: {remark.note}"
    if (remark.setting == "addresses.http" and remark.note) or (
        remark.setting.startswith("recursor") and serves_others
    ):
        return f"differs in {remark.here}: {remark.note}"
    return ""
