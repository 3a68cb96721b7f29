"""Names of servers become numeric addresses beside the loop, and are looked up again when nobody is reached there."""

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

WAIT_SECONDS = 60.0


class Names:
    """Stands for the system's names. Look-ups are done at once, and counted."""

    def __init__(self, **known: tuple[str, ...]) -> None:
        self.now = 1000.0
        self.known = known
        self.asked: list[str] = []
        self.resolver = Resolver(look_up=self.look_up, clock=lambda: self.now, start=lambda work: work())

    def look_up(self, address: str) -> tuple[str, ...]:
        self.asked.append(address)
        host, _, port = address.partition(":")
        if not (found := self.known.get(host)):
            raise ConfigError(f"the name {host} can't be resolved")
        return tuple(f"{number}:{port}" for number in found)


def test_numeric_address_resolves_to_itself() -> None:
    names = Names()
    for address in ("10.0.0.1:8310", "[fd00::1]:8310", "[fe80::1%eth0]:8310"):
        assert names.resolver.addresses(address) == (address,)
        assert names.resolver.choose(address) == address
        names.resolver.failed(address, address)
        assert names.resolver.error(address) == ""
    assert names.asked == []


def test_no_call_waits_and_the_loop_is_woken() -> None:
    woken, may_end = threading.Event(), threading.Event()

    def slow(address: str) -> tuple[str, ...]:
        assert may_end.wait(WAIT_SECONDS)
        return ("10.0.0.1:1",)

    resolver = Resolver(woken.set, look_up=slow)
    assert resolver.addresses("s1:1") == ()
    assert resolver.choose("s1:1") == ""
    assert resolver.changes == 0
    may_end.set()
    assert woken.wait(WAIT_SECONDS)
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


def test_each_address_of_a_name_gets_its_turn() -> None:
    names = Names(all=("10.0.0.1", "10.0.0.2"))
    names.resolver.addresses("all:1")
    assert names.resolver.addresses("all:1") == ("10.0.0.1:1", "10.0.0.2:1")
    for _ in range(3):  # saying it again changes nothing
        names.resolver.failed("all:1", "10.0.0.1:1")
        assert names.resolver.choose("all:1") == "10.0.0.2:1"
    names.resolver.failed("all:1", "10.0.0.2:1")
    assert names.resolver.choose("all:1") == "10.0.0.1:1"


def test_reordered_addresses_are_not_a_change() -> None:
    names = Names(all=("10.0.0.1", "10.0.0.2"))
    names.resolver.addresses("all:1")
    assert names.resolver.changes == 1
    names.known["all"] = ("10.0.0.2", "10.0.0.1")
    names.now += 60
    names.resolver.failed("all:1", "")
    assert names.resolver.changes == 1
    assert names.resolver.choose("all:1") == "10.0.0.1:1"


def test_name_is_resolved_again_when_unreachable_or_after_a_while() -> None:
    names = Names(s1=("10.0.0.1",))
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
    assert len(names.asked) == 3


def test_a_name_is_looked_up_once_for_all_its_ports() -> None:
    names = Names(s1=("10.0.0.1", "[fd00::1]"))
    assert names.resolver.addresses("s1:1") == ("10.0.0.1:1", "[fd00::1]:1")
    assert names.resolver.addresses("s1:2") == ("10.0.0.1:2", "[fd00::1]:2")
    names.resolver.failed("s1:2", "10.0.0.1:2")
    assert names.resolver.choose("s1:1") == "[fd00::1]:1"
    assert names.asked == ["s1:1"]


def test_lookups_of_a_failing_name_back_off() -> None:
    names = Names(s1=("10.0.0.1",))
    names.resolver.addresses("s1:1")

    def count(seconds: int) -> int:
        before = len(names.asked)
        for _ in range(10 * seconds):
            names.now += 0.1
            names.resolver.failed("s1:1", "10.0.0.1:1")
        return len(names.asked) - before

    assert 5 <= count(8) <= 8
    count(100)
    assert 5 <= count(60) <= 6
    names.now += 3600  # all was well
    assert 5 <= count(8) <= 9


def test_what_is_not_found_keeps_its_earlier_address_and_says_why() -> None:
    names = Names(s1=("10.0.0.1",))
    names.resolver.addresses("s1:1")
    names.known.clear()
    names.now += 60
    names.resolver.failed("s1:1", "10.0.0.1:1")
    assert names.resolver.choose("s1:1") == "10.0.0.1:1"
    assert "s1" in names.resolver.error("s1:1")


def test_a_name_that_comes_later_is_found_by_asking_again() -> None:
    names = Names()
    assert names.resolver.choose("s1:1") == ""
    assert "s1" in names.resolver.error("s1:1")
    names.known["s1"] = ("10.0.0.1",)
    names.now += 1.1
    names.resolver.choose("s1:1")
    assert names.resolver.choose("s1:1") == "10.0.0.1:1"
    assert names.resolver.error("s1:1") == ""


def test_limits() -> None:
    names = Names(**{f"s{n}": tuple(f"10.0.{n}.{m}" for m in range(100)) for n in range(MAX_NAMES + 1)})
    for _ in range(2):
        for n in range(MAX_NAMES):
            names.resolver.addresses(f"s{n}:1")
    assert len(names.resolver.addresses("s0:1")) == MAX_ADDRESSES
    assert names.resolver.addresses(f"s{MAX_NAMES}:1") == ()
    assert "names" in names.resolver.error(f"s{MAX_NAMES}:1")
    assert len(names.asked) == MAX_NAMES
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


def test_without_a_thread_it_is_tried_again() -> None:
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
    asked: list[str] = []

    def answer(question: dns.message.Message, tcp: bool) -> list[bytes]:
        asked.append(str(question.question[0].name))
        if asked[-1].endswith("example.com."):
            return [reply(question, "2 0 8311 127.0.0.2.", "1 0 8400 127.0.0.1.", "1 9 8311 127.0.0.3.").to_wire()]
        absent = reply(question)
        absent.set_rcode(dns.rcode.NXDOMAIN)
        return [absent.to_wire()]

    with name_server(answer) as port:
        monkeypatch.setattr(
            hosts, "_read_resolv_conf", lambda path: ([("127.0.0.1", port)], ["example.org", "example.com"])
        )
        assert look_up("_coordd._tcp.prod") == ("127.0.0.3:8311", "127.0.0.1:8400", "127.0.0.2:8311")
        assert asked == ["_coordd._tcp.prod.", "_coordd._tcp.prod.example.org.", "_coordd._tcp.prod.example.com."]
        with pytest.raises(ConfigError, match=r"_other\._tcp\.prod\. has no SRV records"):
            look_up("_other._tcp.prod.")


def test_the_systems_name_servers_are_read(tmp_path: Path) -> None:
    file = tmp_path / "resolv.conf"
    file.write_text(
        "# mine\nnameserver 10.0.0.53\nnameserver fd00::53\nnameserver dns\nsearch a.example. b.example\n\n"
    )
    assert hosts._read_resolv_conf(file) == ([("10.0.0.53", 53), ("fd00::53", 53)], ["a.example", "b.example"])
    domains = [f"d{number}.example" for number in range(32)]  # as many as Kubernetes allows
    file.write_text(f"search {' '.join(domains)}\n")
    assert hosts._read_resolv_conf(file)[1] == domains
    assert hosts._read_resolv_conf(tmp_path / "none") == ([("127.0.0.1", 53)], [])


def test_forms() -> None:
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
def test_a_port_is_added_where_it_is_missing(text: str, whole: str) -> None:
    assert with_port(text, 8312) == whole
