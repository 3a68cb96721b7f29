"""Which servers get a client's requests: by their cluster, and if members share an address."""

import itertools
import random

import pytest

from coordd.client import Client
from coordd.client.protocol.servers import ServerList
from coordd.messages.client import PUSHED, Ok, Read, Reply, ServerInfo, Servers, ServersRequest
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.query import KvGet
from coordd.transport.security import generate
from coordd.types import ServerId
from tests.support.waiting import TIMEOUT_S
from tests.unit.client.core_harness import EMPTY_RESULT, CoreHarness
from tests.unit.client.fake_server import FakeServer


def member(name: str, address: str, key: str = "", *, leader: bool = False) -> ServerInfo:
    return ServerInfo(ServerId(f"{name}#1"), address, address, key or f"key-{name}", True, leader)


class Clusters(CoreHarness):
    """A client of the cluster `own`. `reported` has each server's cluster id, or None if it is silent."""

    def __init__(self, accepted: set[str] | None, **reported: str | None) -> None:
        super().__init__("a", "b", "c", connect=False)
        self.reported = reported
        self.leaderless: set[str] = set()
        self.core.token, self.core.servers.cluster_id = "secret", "own"
        self.core.accept_clusters(accepted, self.now)
        for server in reported:
            self.core.connected(server, self.now)

    def list_of(self, cluster_id: str) -> Servers:
        servers = [server for server, reported in self.reported.items() if reported == cluster_id]
        leader = "" if cluster_id in self.leaderless else servers[0]
        return Servers(cluster_id, "test", tuple(member(name, name, leader=name == leader) for name in servers), 5)

    def run(self, seconds: int) -> set[str]:
        """Read ten times a second, and return the servers that have got the token."""
        with_token = set()
        for _ in range(10 * seconds):
            self.submit(Read(KvGet("k"), "stale"), timeout=0.5)
            while sends := self.core.take_sends(self.now):
                for send in sends:
                    request = decode_request(send.frame)
                    if request.token:
                        with_token.add(send.server)
                    if (cluster_id := self.reported[send.server]) is not None:
                        replies = {ServersRequest: self.list_of(cluster_id), Read: EMPTY_RESULT}
                        self.reply_to(send, replies.get(type(request.body), Ok()))
            self.tick(0.1)
        return with_token


@pytest.mark.parametrize("reported", ["new", "", None])
def test_restricted_client_sends_no_token_to_other_servers(reported: str | None) -> None:
    harness = Clusters(set(), a=reported, b=reported, c=reported)
    assert harness.run(20) == set()
    assert harness.core.servers.cluster_id == "own"
    assert list(harness.core.admission.candidates) == ["new"] * (reported == "new")
    assert not harness.core.warnings
    harness.reported["b"] = "own"
    assert harness.run(6) == {"b"}
    assert not harness.core.admission.candidates


@pytest.mark.parametrize("accepted", [None, set(), {"new"}])
def test_client_stays_with_its_own_cluster_while_that_responds(accepted: set[str] | None) -> None:
    harness = Clusters(accepted, c="own", a="new", b="new")
    harness.run(1)
    assert harness.run(20) == {"c"}
    assert (harness.core.servers.cluster_id, harness.core.servers.up) == ("own", {"c"})


@pytest.mark.parametrize("accepted", [None, {"new"}])
def test_accepted_cluster_is_used_even_without_a_majority_of_the_seeds(accepted: set[str] | None) -> None:
    """One server is left after `operator recover`."""
    harness = Clusters(accepted, a="new")
    assert harness.run(20) == {"a"}
    assert harness.core.servers.cluster_id == "own"
    harness.reported["b"] = "new"
    harness.core.connected("b", harness.now)
    harness.run(3)
    assert (harness.core.servers.cluster_id, harness.core.servers.up) == ("new", {"a", "b"})


@pytest.mark.parametrize("accepted", [None, set()])
@pytest.mark.parametrize("has_leader", [False, True])
def test_old_server_that_hides_a_recovered_cluster_is_logged(accepted: set[str] | None, has_leader: bool) -> None:
    """After `operator recover`, a server returns with its old disk."""
    harness = Clusters(accepted, c="own", a="new", b="new")
    harness.leaderless = set() if has_leader else {"own"}
    harness.run(1)
    assert not harness.core.warnings
    harness.run(3)
    assert bool(harness.core.warnings) is not has_leader, "long before a command's default timeout"
    assert harness.run(20) == {"c"}
    expected = (
        "the cluster own has no leader, and the cluster new at a is not used while c responds: "
        "restore the quorum or, if `coordctl operator recover` has replaced the cluster, stop c"
    )
    assert list(harness.core.warnings) == ([] if has_leader else [expected])


def test_client_leaves_an_own_server_that_stays_silent() -> None:
    harness = Clusters(None, c="own", a="new", b="new")
    harness.run(1)
    harness.reported["c"] = None
    harness.run(20)
    assert harness.core.servers.cluster_id == "new"


def test_queued_requests_are_not_sent_to_a_server_that_has_changed_its_cluster() -> None:
    harness = Clusters(set(), a="own")
    assert harness.run(1) == {"a"}
    call = harness.submit(Read(KvGet("k")), timeout=1)
    harness.reported["a"] = "new"
    harness.core.received("a", encode_reply(Reply(PUSHED, harness.list_of("new"))), harness.now)
    assert harness.run(2) == set()
    harness.fetch()
    assert "a responded, but not for the cluster own" in harness.error(call).text


@pytest.mark.parametrize("leader", ["alive", "dead1", "other"])
def test_every_key_of_an_address_is_tried(leader: str) -> None:
    for names in itertools.permutations(["alive", "dead1", "dead2"]):
        servers = ServerList({"o": "key-other"}, random.Random(1))
        members = [member(name, "x", leader=name == leader) for name in names]
        listed = Servers("c1", "", (*members, member("other", "o", leader=leader == "other")), 5)
        servers.follow(listed)
        for _ in range(0 if leader == "alive" else 2):
            if servers.targets["x"] != "key-alive":
                servers.rejected("x")
        assert servers.targets["x"] == "key-alive"
        servers.connected("x")
        servers.follow(listed)
        assert servers.targets["x"] == servers.known["x"] == "key-alive"


@pytest.mark.processes
@pytest.mark.parametrize("dead_is_last", [False, True])
def test_server_is_reached_at_the_address_of_a_dead_member(dead_is_last: bool) -> None:
    server = FakeServer(lambda request: EMPTY_RESULT)
    members = [member("gamma", server.address, generate().public), member("delta", *server.target)]
    members = members[::-1] if dead_is_last else members
    server.list = Servers("c1", "", tuple(members), 5)
    try:
        with Client([(each.client_address, each.public_key) for each in members], timeout=TIMEOUT_S) as client:
            assert len(client.servers().servers) == 2
            assert client.kv_get("k") is None
    finally:
        server.stop()
