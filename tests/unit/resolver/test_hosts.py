"""Server names are resolved off the event loop, and resolved again when an address is unreachable."""

import errno
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import dns.message
import dns.rcode
import pytest

from coordd.errors import ConfigError
from coordd.resolver import hosts
from coordd.resolver.hosts import MAX_ADDRESSES, MAX_NAMES, Resolver, look_up
from coordd.settings.formats import SEED_ADDRESS, SERVER_ADDRESS, with_port
from tests.support.name_server import name_server, reply
from tests.support.waiting import TIMEOUT_S


class FakeDns:
    """A resolver whose lookups finish at once, from a table, and are recorded."""

    def __init__(self, **known: tuple[str, ...]) -> None:
        self.now = 1000.0
        self.known = known
        self.lookups: list[str] = []
        self.resolver = Resolver(look_up=self.look_up, clock=lambda: self.now, start=lambda work: work())

    def look_up(self, address: str) -> tuple[str, ...]:
        self.lookups.append(address)
        host, _, port = address.partition(":")
        if not (numbers := self.known.get(host)):
            raise ConfigError(f"the name {host} can't be resolved")
        return tuple(f"{number}:{port}" for number in numbers)


def test_numeric_address_resolves_to_itself() -> None:
    names = FakeDns()
    for address in ("10.0.0.1:8310", "[fd00::1]:8310", "[fe80::1%eth0]:8310"):
        assert names.resolver.addresses(address) == (address,)
        assert names.resolver.choose(address) == address
        names.resolver.failed(address, address)
        assert names.resolver.error(address) == ""
    assert names.lookups == []


def test_lookup_does_not_block_and_wakes_the_loop() -> None:
    woken, may_end = threading.Event(), threading.Event()

    def slow(address: str) -> tuple[str, ...]:
        assert may_end.wait(TIMEOUT_S)
        return ("10.0.0.1:1",)

    resolver = Resolver(woken.set, look_up=slow)
    assert resolver.addresses("s1:1") == ()
    assert resolver.choose("s1:1") == ""
    assert resolver.changes == 0
    may_end.set()
    assert woken.wait(TIMEOUT_S)
    assert resolver.changes == 1
    assert resolver.choose("s1:1") == "10.0.0.1:1"


def test_no_callback_after_close() -> None:
    ended, woken = threading.Event(), threading.Event()
    works: list[Callable[[], None]] = []
    resolver = Resolver(woken.set, look_up=lambda address: (ended.set(), ("10.0.0.1:1",))[1], start=works.append)
    resolver.addresses("s1:1")
    resolver.close()
    works[0]()
    assert ended.is_set()
    assert not woken.is_set()


def test_failover_rotates_through_the_addresses_of_a_name() -> None:
    names = FakeDns(all=("10.0.0.1", "10.0.0.2"))
    names.resolver.addresses("all:1")
    assert names.resolver.addresses("all:1") == ("10.0.0.1:1", "10.0.0.2:1")
    for _ in range(3):  # reporting the same failure again has no effect
        names.resolver.failed("all:1", "10.0.0.1:1")
        assert names.resolver.choose("all:1") == "10.0.0.2:1"
    names.resolver.failed("all:1", "10.0.0.2:1")
    assert names.resolver.choose("all:1") == "10.0.0.1:1"


def test_reordered_addresses_are_not_a_change() -> None:
    names = FakeDns(all=("10.0.0.1", "10.0.0.2"))
    names.resolver.addresses("all:1")
    assert names.resolver.changes == 1
    names.known["all"] = ("10.0.0.2", "10.0.0.1")
    names.now += 60
    names.resolver.failed("all:1", "")
    assert names.resolver.changes == 1
    assert names.resolver.choose("all:1") == "10.0.0.1:1"


def test_name_is_resolved_again_when_unreachable_or_after_a_while() -> None:
    names = FakeDns(s1=("10.0.0.1",))
    names.resolver.addresses("s1:1")
    names.known["s1"] = ("10.0.0.2",)
    names.now += 29
    assert names.resolver.choose("s1:1") == "10.0.0.1:1"
    names.now += 2
    assert names.resolver.choose("s1:1") == "10.0.0.2:1"
    names.known["s1"] = ("10.0.0.9",)
    names.now += 2
    names.resolver.failed("s1:1", "10.0.0.2:1")
    assert names.resolver.choose("s1:1") == "10.0.0.9:1"
    assert len(names.lookups) == 3


def test_name_is_resolved_once_for_all_ports() -> None:
    names = FakeDns(s1=("10.0.0.1", "[fd00::1]"))
    assert names.resolver.addresses("s1:1") == ("10.0.0.1:1", "[fd00::1]:1")
    assert names.resolver.addresses("s1:2") == ("10.0.0.1:2", "[fd00::1]:2")
    names.resolver.failed("s1:2", "10.0.0.1:2")
    assert names.resolver.choose("s1:1") == "[fd00::1]:1"
    assert names.lookups == ["s1:1"]


def test_lookups_of_a_failing_name_back_off() -> None:
    names = FakeDns(s1=("10.0.0.1",))
    names.resolver.addresses("s1:1")

    def count(seconds: int) -> int:
        before = len(names.lookups)
        for _ in range(10 * seconds):
            names.now += 0.1
            names.resolver.failed("s1:1", "10.0.0.1:1")
        return len(names.lookups) - before

    assert 5 <= count(8) <= 8
    count(100)
    assert 5 <= count(60) <= 6
    names.now += 3600  # a long time without failures resets the backoff
    assert 5 <= count(8) <= 9


def test_failed_lookup_keeps_the_previous_address_and_reports_the_error() -> None:
    names = FakeDns(s1=("10.0.0.1",))
    names.resolver.addresses("s1:1")
    names.known.clear()
    names.now += 60
    names.resolver.failed("s1:1", "10.0.0.1:1")
    assert names.resolver.choose("s1:1") == "10.0.0.1:1"
    assert "s1" in names.resolver.error("s1:1")


def test_name_that_appears_later_is_resolved() -> None:
    names = FakeDns()
    assert names.resolver.choose("s1:1") == ""
    assert "s1" in names.resolver.error("s1:1")
    names.known["s1"] = ("10.0.0.1",)
    names.now += 1.1
    names.resolver.choose("s1:1")
    assert names.resolver.choose("s1:1") == "10.0.0.1:1"
    assert names.resolver.error("s1:1") == ""


def test_names_and_addresses_are_bounded() -> None:
    names = FakeDns(**{f"s{n}": tuple(f"10.0.{n}.{m}" for m in range(100)) for n in range(MAX_NAMES + 1)})
    for _ in range(2):
        for n in range(MAX_NAMES):
            names.resolver.addresses(f"s{n}:1")
    assert len(names.resolver.addresses("s0:1")) == MAX_ADDRESSES
    assert names.resolver.addresses(f"s{MAX_NAMES}:1") == ()
    assert "names" in names.resolver.error(f"s{MAX_NAMES}:1")
    assert len(names.lookups) == MAX_NAMES
    names.now += 61
    names.resolver.addresses(f"s{MAX_NAMES}:1")
    assert names.resolver.addresses(f"s{MAX_NAMES}:1")


def test_silent_name_servers_take_few_threads() -> None:
    begun: list[Callable[[], None]] = []
    resolver = Resolver(look_up=lambda address: ("10.0.0.1:1",), start=begun.append)
    for n in range(100):
        resolver.addresses(f"s{n}:1")
    assert len(begun) == 8
    for work in begun[:8]:
        work()
    assert resolver.addresses("s0:1")
    resolver.addresses("s50:1")
    assert len(begun) == 9


def test_failure_to_start_a_thread_is_reported() -> None:
    def none(work: Callable[[], None]) -> None:
        raise RuntimeError("can't start new thread")

    resolver = Resolver(start=none)
    assert resolver.addresses("s1:1") == ()
    assert "thread" in resolver.error("s1:1")


@pytest.mark.parametrize(
    "address", ["", "s1", "s1:0", "s1:x", ":1", "a b:1", "10.0.0:1", "_srv", "s1:1@KEY", "fd00::1:1"]
)
def test_invalid_address_is_refused(address: str) -> None:
    with pytest.raises(ConfigError, match="must be an address and port"):
        look_up(address)


def test_srv_records_give_hosts_and_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    lookups: list[str] = []

    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        lookups.append(str(question.question[0].name))
        if lookups[-1].endswith("example.com."):
            return [reply(question, "2 0 8311 127.0.0.2.", "1 0 8400 127.0.0.1.", "1 9 8311 127.0.0.3.").to_wire()]
        absent = reply(question)
        absent.set_rcode(dns.rcode.NXDOMAIN)
        return [absent.to_wire()]

    with name_server(answer) as port:
        monkeypatch.setattr(
            hosts, "read_resolv_conf", lambda path: ([("127.0.0.1", port)], ["example.org", "example.com"])
        )
        assert look_up("_coordd._tcp.prod") == ("127.0.0.3:8311", "127.0.0.1:8400", "127.0.0.2:8311")
        assert lookups == ["_coordd._tcp.prod.", "_coordd._tcp.prod.example.org.", "_coordd._tcp.prod.example.com."]
        with pytest.raises(ConfigError, match=r"_other\._tcp\.prod\. has no SRV records"):
            look_up("_other._tcp.prod.")


@pytest.mark.parametrize("rcode", [dns.rcode.REFUSED, dns.rcode.SERVFAIL])
def test_srv_lookup_skips_a_failing_name_server(rcode: dns.rcode.Rcode) -> None:
    """dnsmasq 2.90 sends REFUSED without an upstream server, and Unbound 1.17 SERVFAIL if its upstream fails."""

    def fail(question: dns.message.Message, tcp: bool) -> list[bytes]:
        failure = reply(question)
        failure.set_rcode(rcode)
        return [failure.to_wire()]

    with (
        name_server(fail) as first,
        name_server(lambda question, tcp: [reply(question, "1 0 8311 s1.").to_wire()]) as second,
    ):
        servers = [("127.0.0.1", first), ("127.0.0.1", second)]
        assert hosts._srv_targets("_coordd._tcp.prod", servers, []) == [("s1", 8311)]
        with pytest.raises(ConfigError, match=f"127.0.0.1:{first} answered {rcode.name}"):
            hosts._srv_targets("_coordd._tcp.prod", servers[:1], [])


@pytest.mark.parametrize(("call", "code"), [("connect", errno.ENETUNREACH), ("send", errno.EPERM)])
def test_srv_lookup_skips_an_unreachable_name_server(call: str, code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux reports these errors without a route, and if a firewall drops the packet."""
    errors: list[OSError] = []
    original = getattr(socket.socket, call)

    def fail_once(channel: socket.socket, argument: object) -> object:
        if errors:
            raise errors.pop()
        return original(channel, argument)

    with name_server(lambda question, tcp: [reply(question, "1 0 8311 s1.").to_wire()]) as port:
        monkeypatch.setattr(socket.socket, call, fail_once)
        errors.append(OSError(code, "no way"))
        assert hosts._srv_targets("_coordd._tcp.prod", [("127.0.0.1", port)] * 2, []) == [("s1", 8311)]
        errors.append(OSError(code, "no way"))
        with pytest.raises(ConfigError, match=f"127.0.0.1:{port}: no way"):
            hosts._srv_targets("_coordd._tcp.prod", [("127.0.0.1", port)], [])


def test_resolv_conf_is_parsed(tmp_path: Path) -> None:
    file = tmp_path / "resolv.conf"
    file.write_text(
        "# mine\nnameserver 10.0.0.53\nnameserver fd00::53\nnameserver dns\nsearch a.example. b.example\n\n"
    )
    assert hosts.read_resolv_conf(file) == ([("10.0.0.53", 53), ("fd00::53", 53)], ["a.example", "b.example"])
    domains = [f"d{number}.example" for number in range(32)]  # as many as Kubernetes allows
    file.write_text(f"search {' '.join(domains)}\n")
    assert hosts.read_resolv_conf(file)[1] == domains
    assert hosts.read_resolv_conf(tmp_path / "none") == ([], [])


def test_address_formats() -> None:
    for good in ("10.0.0.1:8310", "[fd00::1]:8310", "s1:8310", "s_1.example.com:8310"):
        assert SERVER_ADDRESS.find_error(good) is None
        assert SEED_ADDRESS.find_error(good) is None
    assert SERVER_ADDRESS.find_error("_coordd._tcp.example.com") is not None
    assert SEED_ADDRESS.find_error("_coordd._tcp.example.com") is None


@pytest.mark.parametrize(
    ("text", "whole"),
    [
        ("s1", "s1:8312"),
        ("s1:1", "s1:1"),
        ("10.0.0.1", "10.0.0.1:8312"),
        ("fd00::1", "[fd00::1]:8312"),
        ("[fd00::1]:1", "[fd00::1]:1"),
        ("_coordd._tcp.example.com", "_coordd._tcp.example.com"),
    ],
)
def test_default_port_is_added(text: str, whole: str) -> None:
    assert with_port(text, 8312) == whole


def test_srv_lookup_retries_without_edns() -> None:
    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        failure = reply(question)
        failure.set_rcode(dns.rcode.FORMERR)
        return [(failure if question.edns >= 0 else reply(question, "1 0 8311 s1.")).to_wire()]

    with name_server(answer) as port:
        assert hosts._srv_targets("_coordd._tcp.prod", [("127.0.0.1", port)], []) == [("s1", 8311)]


def test_srv_root_target_means_no_service() -> None:
    with (
        name_server(lambda question, tcp: [reply(question, "0 0 0 .").to_wire()]) as port,
        pytest.raises(ConfigError, match="the service is not available"),
    ):
        hosts._srv_targets("_coordd._tcp.prod", [("127.0.0.1", port)], [])
