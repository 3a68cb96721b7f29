"""The choice of a server's bind address and advertised address."""

from pathlib import Path
from typing import Any, cast

import pytest

from coordd.errors import ConfigError
from coordd.resolver import host_address
from coordd.resolver.host_address import advertise_address, await_bind_address
from tests.support.interfaces import run_in_network


class FakeResolver:
    """Resolves a name to the next of `answers` after each retry delay, and records warnings."""

    def __init__(self, *answers: tuple[str, ...]) -> None:
        self.answers = list(answers)
        self.warnings: list[dict[str, str]] = []

    def look_up(self, address: str) -> tuple[str, ...]:
        if not self.answers[0]:
            raise ConfigError("the name s1 can't be resolved")
        return self.answers[0]

    def pause(self, seconds: float) -> None:
        self.answers.pop(0)

    def warning(self, event: str, **facts: str) -> None:
        self.warnings.append({"event": event, **facts})

    def address(self, address: str = "s1:1") -> str:
        return await_bind_address(address, cast(Any, self), look_up=self.look_up, pause=self.pause)


@pytest.fixture(autouse=True)
def _interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_address, "_interface_addresses", lambda: {"127.0.0.1", "10.0.0.1"})
    monkeypatch.setattr(host_address, "is_assigned", lambda host: True)


def test_host_address_is_that_of_the_default_route(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The tables are lines of Linux 7.3, without trailing spaces. Both have an unreachable default route."""
    (tmp_path / "route").write_text(
        "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
        "eth1\t00000000\tFE00010A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n"
        "wlan0\t00000000\tFE00020A\t0003\t0\t0\t600\t00000000\t0\t0\t0\n"
        "*\t00000000\t00000000\t0201\t0\t0\t4278198272\t00000000\t0\t0\t0\n"
        "eth0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n"
    )
    zero = "0" * 32
    (tmp_path / "ipv6_route").write_text(
        f"{zero} 00 {zero} 00 fd0000000000000000000000000000fe 00000400 00000001 00000000 00000003     eth2\n"
        f"{zero} 00 {zero} 00 {zero} ffffffff 00000001 00000000 00200200       lo\n"
    )
    assert host_address._default_interfaces(tmp_path) == ["eth1", "wlan0", "eth2"]
    assert host_address._default_interfaces(tmp_path / "none") == []

    hosts = {"lo": ["127.0.0.1"], "eth0": ["10.0.0.1"], "eth1": ["169.254.0.1", "10.1.0.1"]}
    monkeypatch.setattr(host_address, "_addresses_by_interface", lambda: hosts)
    find = host_address.find_host_address.__wrapped__
    for interfaces, address in ((["eth1"], "10.1.0.1"), ([], "10.0.0.1")):
        monkeypatch.setattr(host_address, "_default_interfaces", lambda interfaces=interfaces: interfaces)
        assert find() == address
        assert host_address.default_route_address() == (address if interfaces else "")
    del hosts["eth0"], hosts["eth1"]
    assert find() == "127.0.0.1"


@pytest.mark.processes
@pytest.mark.needs("mounts", "ip")
@pytest.mark.parametrize(
    "commands",
    [
        "address add 10.1.0.1/24 dev eth1 label eth1:0; route add default via 10.1.0.254",
        "address add 10.1.0.1/24 dev eth1; route add default via 10.1.0.254; route append default via 10.0.0.254",
    ],
    ids=["labelled-address", "equal-metrics"],
)
def test_host_address_is_the_one_that_the_kernel_uses(commands: str) -> None:
    code = """
from coordd.resolver.host_address import current_host_address, default_route_address, source_towards
print(current_host_address(), default_route_address(), source_towards("192.0.2.1:1"))
"""
    printed = run_in_network(code, ["eth0", "eth1"], f"address add 10.0.0.1/24 dev eth0; {commands}")
    assert printed.split() == ["10.1.0.1"] * 3


def test_wildcard_address_is_advertised_as_the_host_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_address, "find_host_address", lambda: "10.0.0.1")
    given = ("0.0.0.0:8310", "[::]:8310", "10.9.9.9:1", "s1:1")
    assert [advertise_address(address) for address in given] == ["10.0.0.1:8310", "10.0.0.1:8310", "10.9.9.9:1", "s1:1"]


@pytest.mark.parametrize(
    ("known", "named", "default", "expected"),
    [
        ("10.0.0.1:1", [], "10.0.0.1", "10.0.0.1:1"),
        ("s1:1", ["10.9.0.1"], "10.0.0.1", "s1:1"),
        ("10.0.0.7:1", [], "10.0.0.1", "10.0.0.1:1"),  # the host no longer has this address
        ("10.0.0.7:1", [], "", "10.0.0.1:1"),
        ("127.0.0.1:1", [], "", "127.0.0.1:1"),  # bootstrapped before the network was up
        ("127.0.0.1:1", [], "10.0.0.1", "10.0.0.1:1"),
        ("10.0.0.1:1", ["10.0.0.7", "10.9.0.1"], "10.0.0.1", "10.9.0.1:1"),  # the default interface is behind NAT
        ("10.9.0.1:1", ["10.0.0.1"], "10.0.0.1", "10.9.0.1:1"),  # an operator may have chosen it
    ],
)
def test_advertised_address_follows_the_hosts_interfaces(
    monkeypatch: pytest.MonkeyPatch, known: str, named: list[str], default: str, expected: str
) -> None:
    monkeypatch.setattr(host_address, "_interface_addresses", lambda: {"127.0.0.1", "10.0.0.1", "10.9.0.1"})
    monkeypatch.setattr(host_address, "default_route_address", lambda: default)
    monkeypatch.setattr(host_address, "current_host_address", lambda: "10.0.0.1")
    assert host_address.readvertise_address(known, named) == expected


def test_host_without_a_network_keeps_its_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_address, "_addresses_by_interface", lambda: {"lo": ["127.0.0.1"]})
    monkeypatch.setattr(host_address, "_interface_addresses", lambda: {"127.0.0.1"})
    monkeypatch.setattr(host_address, "_default_interfaces", list)
    assert host_address.readvertise_address("10.0.0.1:1", []) == "10.0.0.1:1"


def test_numeric_address_is_not_resolved() -> None:
    assert FakeResolver().address("10.0.0.9:1") == "10.0.0.9:1"


def test_name_with_several_addresses_binds_to_the_local_one() -> None:
    host = FakeResolver(("127.0.0.1:1", "10.0.0.3:1", "10.0.0.1:1"))
    assert host.address() == "10.0.0.1:1"
    assert host.warnings == []


def test_bind_waits_until_the_name_resolves_to_this_host() -> None:
    host = FakeResolver((), (), ("10.0.0.9:1",), ("10.0.0.9:1",), ("10.0.0.1:1",))
    assert host.address() == "10.0.0.1:1"
    assert [warning["reason"] for warning in host.warnings] == [
        "the name s1 can't be resolved",
        "s1:1 resolves to 10.0.0.9:1, which is not this host",
    ]


def test_name_usable_only_on_this_host_is_reported() -> None:
    host = FakeResolver(("127.0.1.1:1",))
    assert host.address() == "127.0.1.1:1"
    assert host.address("localhost:1") == "127.0.1.1:1"
    assert [warning["event"] for warning in host.warnings] == ["listening on loopback only"]
