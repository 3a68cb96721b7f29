"""Tests which boot of a peer counts, and when two hosts are reported."""

import msgspec

from coordd.server.peers.duplicate_hosts import DuplicateHosts
from tests.support.server.builders import hello, key, sid

KEY = key("s2")


def greet(hosts: DuplicateHosts, boot: int, now: float, *, answer: bool = False, is_connected: bool = True) -> bool:
    greeting = msgspec.structs.replace(hello(sid("s2")), boot=boot, answer=answer)
    if not (is_accepted := hosts.accept(KEY, greeting, now, is_connected=is_connected)):
        hosts.withhold(KEY, greeting, "10.0.0.9:8310", "10.0.0.2:8310", now)
    return is_accepted


def test_restarted_peer_counts_once_it_answers() -> None:
    hosts = DuplicateHosts()
    assert greet(hosts, 1, 0, answer=True)
    assert not greet(hosts, 2, 1)
    assert greet(hosts, 2, 1, answer=True)
    assert greet(hosts, 2, 4)
    assert hosts.advice(4) == []


def test_moved_peer_counts_once_the_old_connection_has_closed() -> None:
    hosts = DuplicateHosts()
    greet(hosts, 1, 0, answer=True)
    assert [greet(hosts, 2, now) for now in (1, 2, 4)] == [False] * 3
    assert hosts.advice(4) == []
    assert greet(hosts, 2, 4, is_connected=False)


def test_second_host_is_ignored_and_reported_while_it_runs() -> None:
    hosts = DuplicateHosts()
    for now in range(4):
        assert not greet(hosts, 2, now)
        assert greet(hosts, 1, now, answer=True)
        assert bool(hosts.advice(now)) is (now >= 2)
    assert "uses the one at 10.0.0.2:8310, and ignores the one at 10.0.0.9:8310" in hosts.advice(3)[0]
    assert hosts.advice(9) == []


def test_second_host_does_not_interrupt_a_connection_that_is_being_made() -> None:
    hosts = DuplicateHosts()
    assert greet(hosts, 1, 0, is_connected=False)
    hosts.moved(KEY, 0)
    assert not greet(hosts, 2, 1, is_connected=False)
    assert greet(hosts, 2, 3, is_connected=False)


def test_earlier_boot_counts_only_if_it_keeps_answering() -> None:
    hosts = DuplicateHosts()
    greet(hosts, 2, 0, answer=True)
    assert [greet(hosts, 1, now, answer=True) for now in (5, 5.1, 7)] == [False, False, True]


def test_server_that_lost_its_disk_but_kept_its_key_counts_at_its_first_answer() -> None:
    hosts = DuplicateHosts()
    greet(hosts, 2, 0, answer=True)
    first_boot = msgspec.structs.replace(hello(sid("s2", 9)), boot=1, answer=True)
    assert hosts.accept(KEY, first_boot, 5, is_connected=True)
