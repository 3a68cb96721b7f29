"""Tests bootstrap, shutdown and membership changes of three real servers, as clients and operators see them."""

import dataclasses
import shutil
import signal
from pathlib import Path

import pytest

from coordd.client import Client, request_types
from coordd.client.request_types import ClientRequest
from coordd.errors import (
    BusyError,
    ConflictError,
    CoorddError,
    NoLeaderError,
    NotFoundError,
    OutcomeUnknownError,
    TimedOutError,
)
from coordd.messages.client import (
    AddServerRequest,
    BootstrapRequest,
    Error,
    Read,
    TransferRequest,
    View,
)
from coordd.messages.command import KvPut
from coordd.messages.query import KvGet, KvList, KvPairs
from coordd.transport.security import generate
from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.e2e.manual.pages import snippet
from tests.support.cluster import (
    TRANSIENT_ERRORS,
    DirectConnection,
    ServerCluster,
    get_value,
    put,
    retry,
    wait_for_log,
)
from tests.support.waiting import TIMEOUT_S, wait_for

# --- bootstrap ---


def test_cluster_is_bootstrapped_once(cluster: ServerCluster) -> None:
    with cluster.client() as client:
        bootstrapped = client.servers()
        put(client, "a", b"1")
    assert bootstrapped.cluster_id
    assert bootstrapped.cluster_name == "test"
    assert sorted(member.id.partition("#")[0] for member in bootstrapped.servers) == ["s1", "s2", "s3"]
    assert all(member.voter for member in bootstrapped.servers)
    for server in cluster.servers:
        again = request_types.request(BootstrapRequest(), server=server.client_address)
        with cluster.client(only=server) as client, pytest.raises(ConflictError, match="belongs to a cluster already"):
            retried(client, again)
    with cluster.client() as client:
        assert client.servers().cluster_id == bootstrapped.cluster_id
        assert get_value(client, "a") == b"1"


def test_no_leader_before_bootstrap_which_waits_for_all_servers(tmp_path: Path) -> None:
    with ServerCluster(tmp_path) as cluster:
        first, second, third = cluster.servers
        first.start()
        second.start()
        wait_for(lambda: cluster.info(first) and cluster.info(second), "two servers")
        with cluster.client(only=first) as client:

            def only_s3_is_missing() -> bool:
                with pytest.raises(TRANSIENT_ERRORS) as raised:
                    client.request(BootstrapRequest(), timeout=3.0, server=first.client_address)
                return "a handshake from s3;" in str(raised.value)

            wait_for(only_s3_is_missing, "the bootstrap to wait only for s3")
            with pytest.raises((NoLeaderError, TimedOutError)):
                client.write(KvPut("a", b"x"), timeout=1.0)
            assert cluster.metrics(first)["last_index"] == 0
            third.start()
            wait_for(lambda: client.servers().cluster_id, "the requested bootstrap")
            put(client, "a", b"1")


def test_put_and_get_through_each_server(cluster: ServerCluster) -> None:
    for server in cluster.servers:
        with cluster.client(only=server) as client:
            put(client, f"by-{server.name}", server.name.encode())
    for server in cluster.servers:
        with cluster.client(only=server) as client:
            for other in cluster.servers:
                request = request_types.read(KvGet(f"by-{other.name}"), consistency="consistent")
                result = retried(client, dataclasses.replace(request, server=server.client_address))
                assert isinstance(result.value, KvPairs)
                assert [pair.value for pair in result.value.pairs] == [other.name.encode()]


def retried[T](client: Client, request: ClientRequest[T]) -> T:
    return retry(lambda: client.ask(request))


def test_follower_names_the_leader(cluster: ServerCluster) -> None:
    def redirects() -> bool:
        leader = cluster.leader()
        with DirectConnection(cluster.followers()[0]) as connection:
            reply = connection.ask(Read(KvGet("a")))
        return isinstance(reply, Error) and reply.code == "not-leader" and reply.hint == leader.client_address

    wait_for(redirects, "the leader's address from a follower")


# --- shutdown and restart ---


@pytest.mark.gate
def test_sigterm_hands_leadership_over(cluster: ServerCluster) -> None:
    def handed_over() -> bool:
        """Return False if the server had just lost leadership, or no follower could take over in time."""
        leader = cluster.leader()
        before = len(leader.log)
        assert leader.stop(TIMEOUT_S) == 0
        log = leader.log[before:]
        assert "event=stopped" in log
        cluster.leader()
        leader.start()
        return "event=transfer" in log

    wait_for(handed_over, "a leader to hand over")
    with cluster.client() as client:
        put(client, "a", b"1")


def test_follower_stops_cleanly_and_hands_nothing_over(cluster: ServerCluster) -> None:
    before = {server: len(server.log) for server in cluster.servers}
    follower = cluster.followers()[0]
    assert follower.stop(TIMEOUT_S) == 0
    log = follower.log[before[follower] :]
    assert "event=stopped" in log
    assert "event=transfer" not in log.partition("event=leader")[0]  # it may have been elected meanwhile


def test_second_signal_exits_at_once(cluster: ServerCluster) -> None:
    """The server is paused so that the second signal arrives before it has handled the first."""
    leader = cluster.leader()
    leader.signal(signal.SIGSTOP)
    leader.signal(signal.SIGTERM)
    leader.signal(signal.SIGINT)
    leader.signal(signal.SIGCONT)
    assert leader.process.wait(TIMEOUT_S) == 1
    assert "event=stopped" not in leader.log


def test_all_servers_stop_and_start_again(cluster: ServerCluster) -> None:
    with cluster.client() as client:
        bootstrapped = client.servers().cluster_id
        for number in range(20):
            put(client, f"k{number}", str(number).encode())
    for server in cluster.servers:
        assert server.stop() == 0
    cluster.start()
    cluster.leader()
    with cluster.client() as client:
        result = retried(client, request_types.read(KvList("k")))
        assert {pair.key: pair.value for pair in result.value.pairs} == {f"k{n}": str(n).encode() for n in range(20)}
        assert client.servers().cluster_id == bootstrapped
    cluster.assert_equal_states()


# --- membership ---


@pytest.mark.gate
def test_added_server_is_promoted_from_learner_to_voter(cluster: ServerCluster) -> None:
    """The servers have static keys, and the new one has the table `[join]`."""
    with cluster.client() as client:
        put(client, "before", b"1")
        joining = cluster.join("s4")
        reply = cluster.operate(joining.add_request())
        assert "learner" in reply.text or "member already" in reply.text
        wait_for(lambda: cluster.is_voter(joining), "the learner to become a voter")
        cluster.converged()
        put(client, "after", b"2")
        cluster.make_leader(joining)
        # The client was configured with three servers, and must have discovered the fourth.
        put(client, "later", b"3")
    with cluster.client(only=joining) as client:
        result = retried(client, request_types.read(KvList("")))
    assert {pair.key: pair.value for pair in result.value.pairs} == {"before": b"1", "after": b"2", "later": b"3"}


def test_server_is_added_once_by_the_command_in_its_log(manual: ManualCluster) -> None:
    delta, add = manual.new_server("delta"), snippet("cluster.md", "Add a server")
    delta.start()
    assert steps.logged_add_peer(delta).split() == manual.translate(add).replace("\\\n", "").split()
    steps.change_members(manual, add)
    steps.wait_for_voter(manual, delta)
    manual.make_leader(delta)
    manual.assert_works()
    again = manual.run(add)
    assert again.returncode != 0
    assert "is a member already" in again.stdout


def test_voter_that_was_replaced_during_its_reboot_is_swapped_back(manual: ManualCluster) -> None:
    alpha, delta = manual.named("alpha"), steps.add_standby(manual, "delta")
    manual.shell(snippet("reference/autopilot.md", "Settings"))
    manual.shell("coordctl operator autopilot set-config --server-stabilization-time 1s")
    alpha.kill()
    steps.wait_for_voter(manual, delta)
    alpha.start()
    with steps.losing_no_write(manual):
        for _ in range(2):
            steps.change_members(manual, snippet("cluster.md", "Standby servers"))
            assert (manual.is_voter(alpha), manual.is_voter(delta)) == (True, False)
    manual.make_leader(alpha)
    manual.assert_works()


def test_server_that_sends_no_hello_is_not_added(cluster: ServerCluster) -> None:
    keys = generate()
    unreachable = AddServerRequest("s9", "127.0.0.1:1", "127.0.0.1:2", keys.public)
    with cluster.client() as client:
        with pytest.raises(ConflictError, match="s9 has not completed a handshake"):
            retried(client, request_types.request(unreachable, timeout=2.0))
        assert "s9" not in cluster.members()
        put(client, "a", b"1")


@pytest.mark.parametrize("leader", ["alpha", "beta"])
def test_removed_server_logs_it_and_does_not_disrupt_the_cluster(manual: ManualCluster, leader: str) -> None:
    leaving, remove = manual.named("beta"), snippet("cluster.md", "Remove a server")
    manual.make_leader(manual.named(leader))
    with steps.losing_no_write(manual):
        assert "warning" in steps.change_members(manual, remove)
        wait_for_log(leaving, "event=removed")
        log_at_removal = leaving.log
        wait_for(lambda: "beta" not in manual.members(), "the member list without it")
    manual.assert_works()
    assert "beta had already been removed" in manual.shell(remove)
    assert leaving.running
    assert "event=candidate" not in leaving.log[len(log_at_removal) :]
    assert "event=leader" not in leaving.log[len(log_at_removal) :]


@pytest.mark.gate
def test_leadership_transfer_reaches_its_target(cluster: ServerCluster) -> None:
    for _ in range(3):
        target = cluster.followers()[0]
        cluster.make_leader(target)
        with cluster.client() as client:
            put(client, "a", target.name.encode())
    with cluster.client() as client, pytest.raises(NotFoundError, match="no server s9"):
        retried(client, request_types.request(TransferRequest("s9")))


def test_client_configured_with_one_server_outlives_it(cluster: ServerCluster) -> None:
    seed = cluster.servers[0]
    with cluster.client(only=seed) as client:
        put(client, "a", b"1")
        seed.kill()
        put(client, "a", b"2")
        pair = retried(client, request_types.kv_get("a", "consistent"))
        assert pair is not None
        assert (pair.value, pair.version) == (b"2", 2)


# --- wiped disks ---


def test_wiped_server_is_a_new_incarnation(cluster: ServerCluster) -> None:
    with cluster.client() as client:
        put(client, "a", b"1")
        cluster.converged()
        wiped, other = cluster.followers()
        wiped.kill()
        shutil.rmtree(wiped.data)
        wiped.start()
        wait_for(
            lambda: "dropped message: cluster id or incarnation differs" in wiped.log,
            "the wiped server to be addressed",
        )
        advice = f"add-peer {wiped.name} --replaces {wiped.name}"
        wait_for(lambda: advice in wiped.log, "advice in its log")
        metrics = cluster.metrics(wiped)
        assert (metrics["last_index"], metrics["role"]) == (0, "follower")
        old = cluster.members()[wiped.name].id
        assert old != metrics["server"]
        # Its votes and acknowledgements must not count, so there is no quorum without `other`.
        other.kill()
        with pytest.raises((NoLeaderError, OutcomeUnknownError, TimedOutError, BusyError)):
            client.write(KvPut("b", b"2"), timeout=4.0)
        assert cluster.metrics(wiped)["last_index"] == 0
        other.start()
        cluster.operate(wiped.add_request(replaces=wiped.name))
        wait_for(
            lambda: cluster.is_voter(wiped) and cluster.members()[wiped.name].id != old, "the new incarnation to vote"
        )
        put(client, "c", b"3")
    digests = {each["state_digest"] for each in cluster.converged()}
    assert len(digests) == 1


# --- blocking queries and subscriptions ---


@pytest.mark.parametrize("exists", [True, False])
def test_blocking_read_wakes_when_its_key_changes(cluster: ServerCluster, exists: bool) -> None:
    with cluster.client() as client, cluster.client() as reader:
        if exists:
            put(client, "a", b"1")
        before = retried(reader, request_types.read(KvGet("a")))
        waiting = reader.start(request_types.read(KvGet("a"), index=before.index, wait=4 * TIMEOUT_S))
        put(client, "another", b"x")
        assert not waiting.done()
        put(client, "a", b"2")
        after = waiting.result(timeout=TIMEOUT_S)
    assert after.index > before.index
    assert isinstance(after.value, KvPairs)
    assert [pair.value for pair in after.value.pairs] == [b"2"]


def test_subscription_sees_changes_whichever_server_dies(cluster: ServerCluster) -> None:
    """Each server is killed once, so the victims include the leader and the server of the subscription."""
    seen: dict[str, bytes] = {}
    errors: list[CoorddError] = []

    def on_view(view: View | CoorddError) -> None:
        if isinstance(view, CoorddError):
            errors.append(view)
            return
        assert isinstance(view.value, KvPairs)
        seen.clear()
        seen.update({pair.key: pair.value for pair in view.value.pairs})

    with cluster.client() as client:
        client.subscribe(KvList("watched/"), on_view)
        expected = {}
        for round_, server in enumerate(cluster.servers):
            for key in ("before", "after"):
                if key == "after":
                    server.kill()
                expected[f"watched/{key}"] = str(round_).encode()
                put(client, f"watched/{key}", str(round_).encode())
                wait_for(lambda: seen == expected, f"the view to show {expected}")
            server.start()
            cluster.converged()
        assert not errors
