"""Tests joining two datacenters, forwarding requests between them, and partitions of the WAN link."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path

import pytest

from coordd.client import Client, request_types
from coordd.client.http_client import HttpClient
from coordd.errors import DeniedError, LockTakenError, NoPathError, OutcomeUnknownError
from coordd.messages.client import Info, InfoRequest, Read, ReadResult
from coordd.messages.codec import wrap_for_forwarding
from coordd.messages.command import AclPutPolicy, AclPutToken, KvPut, Look, Register, ServiceDefinition, Step
from coordd.messages.datacenter import Datacenters, DatacentersRequest
from coordd.messages.query import (
    Health,
    Keys,
    KvGet,
    KvList,
    KvPairs,
    ListTokens,
    ReadTransaction,
    ServiceHealth,
    Transacted,
)
from coordd.processes.children import program
from coordd.testing import Cluster
from tests.e2e.datacenters.support import child_pids, datacenter, get_remote, join, wait_for_remote
from tests.support.agents import coordctl_output, run_coordctl
from tests.support.cluster import ServerCluster, get_value
from tests.support.waiting import TIMEOUT_S, wait_for


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Cluster, Cluster]]:
    with ExitStack() as stack:
        dc1, dc2 = (stack.enter_context(datacenter(name)) for name in ("dc1", "dc2"))
        join(dc1, dc2, tmp_path / "file")
        yield dc1, dc2


@pytest.mark.gate
def test_joined_datacenters_forward_requests_to_each_other(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:
        remote.kv_put("a", "of dc2")
        wait_for_remote(lambda: get_remote(here, "dc2"), b"of dc2")
        here.ask(request_types.forward_to_datacenter("dc2", request_types.write(KvPut("b", b"from dc1"))))
        assert get_remote(remote, "dc1") is None
        assert get_value(remote, "b") == b"from dc1"
        wait_for(
            lambda: all(
                row.up and row.round_trip_us for client in (here, remote) for row in datacenters(client).joined
            ),
            "round trips at both ends",
        )
    assert "reached" in coordctl_output(dc1, "datacenter", "list")
    assert "left datacenter dc2" in coordctl_output(dc1, "datacenter", "leave", "dc2")
    wait_for(lambda: not child_pids(dc1), "the gateway to exit")
    coordctl_output(dc1, "datacenter", "leave", "dc2", status=3)


def datacenters(client: Client) -> Datacenters:
    return request_types.expect(client.request(DatacentersRequest()), Datacenters)


def test_partition_fails_remote_requests_at_once_and_costs_nothing_locally(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:
        remote.kv_put("a", "1")
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
        waiting = here.start(
            request_types.forward_to_datacenter("dc2", request_types.read(KvGet("a"), index=1 << 40, wait=50))
        )
        dc2.servers[0].partition()
        with pytest.raises((NoPathError, OutcomeUnknownError)):
            waiting.result(timeout=TIMEOUT_S)
        with pytest.raises(NoPathError, match=r"^No path to datacenter$"):
            get_remote(here, "dc2")
        here.kv_put("here", "works")
        dc2.servers[0].reconnect()
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")


def test_gateway_restarts_after_a_kill_and_exits_with_its_server(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:
        remote.kv_put("a", "1")
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
        (gateway,) = child_pids(dc1)
        subprocess.run(["kill", "-9", str(gateway)], check=True)
        wait_for(lambda: child_pids(dc1) not in ([], [gateway]), "another gateway")
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
        (gateway,) = child_pids(dc1)
        dc1.servers[0].kill()
        wait_for(lambda: not Path(f"/proc/{gateway}").exists(), "the end of the gateway")
        dc1.servers[0].start()
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")


def test_invitation_is_valid_for_one_cluster(tmp_path: Path, pair: tuple[Cluster, Cluster]) -> None:
    dc1, _ = pair
    with datacenter("dc3") as third:
        assert "dc1 refuses: this invitation" in coordctl_output(
            third, "datacenter", "join", str(tmp_path / "file"), status=4
        )
        with third.client() as client:
            wait_for(lambda: datacenters(client).joined == (), "the server to drop the refused link")
    with datacenter("dc1") as namesake:
        coordctl_output(dc1, "datacenter", "invite", "--out", str(tmp_path / "another"))
        assert "cluster_name" in coordctl_output(namesake, "datacenter", "join", str(tmp_path / "another"), status=1)


def test_invitation_grants_read_access_only_to_its_prefixes(tmp_path: Path) -> None:
    with datacenter("dc1") as dc1, datacenter("dc2") as dc2:
        root = coordctl_output(dc1, "acl", "bootstrap", "--out", str(tmp_path / "root"))
        assert root
        token = (tmp_path / "root").read_text().strip()
        with dc1.client(token=token, timeout=TIMEOUT_S) as client:
            client.kv_put("app/a", "1")
            client.kv_put("secret", "1")
        words = ["datacenter", "invite", "--prefix", "app/", "--out", str(tmp_path / "file")]
        coordctl_output(dc1, *words, "--token-file", str(tmp_path / "root"))
        coordctl_output(dc2, "datacenter", "join", str(tmp_path / "file"))
        invited = json.loads((tmp_path / "file").read_text())
        with dc2.client(token=invited["secret"], timeout=TIMEOUT_S) as client, pytest.raises(DeniedError):
            wait_for_remote(lambda: get_remote(client, "dc1", "app/a"), b"1")
        coordctl_output(dc2, "kv", "follow", "app/", "--from", "dc1")
        coordctl_output(dc2, "kv", "follow", "secret", "--from", "dc1", status=1)
        with dc2.client(timeout=TIMEOUT_S) as client:
            wait_for(lambda: client.kv_get("app/a"), "a copy")
            assert client.kv_get("secret") is None


def test_granting_permissions_in_a_join_requires_acl_write(tmp_path: Path) -> None:
    with datacenter("dc1") as dc1, datacenter("dc2") as dc2:
        coordctl_output(dc1, "datacenter", "invite", "--out", str(tmp_path / "file"))
        coordctl_output(dc2, "acl", "bootstrap", "--out", str(tmp_path / "root"))
        root = (tmp_path / "root").read_text().strip()
        with dc2.client(token=root, timeout=TIMEOUT_S) as client:
            client.write(AclPutPolicy("operators", '{"operator": "write"}'))
            client.write(AclPutToken("op", sha256(b"operator").digest(), ("operators",)))
            (tmp_path / "operator").write_text("operator")
            words = ["--service", "web", "--token-file", str(tmp_path / "operator")]
            coordctl_output(dc2, "datacenter", "join", str(tmp_path / "file"), *words, status=4)
            coordctl_output(dc2, "datacenter", "invite", *words, status=4)
            assert datacenters(client).joined == ()
            coordctl_output(dc2, "datacenter", "join", tmp_path / "file", *words[:3], tmp_path / "root")
            assert len(client.read(ListTokens()).value.tokens) == 3
            coordctl_output(dc2, "datacenter", "leave", "dc1", *words[2:])
            assert len(client.read(ListTokens()).value.tokens) == 2


def test_client_uses_keys_and_locks_of_a_remote_datacenter(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with (
        Client(dc1.addresses, datacenter="dc2", timeout=TIMEOUT_S) as remote,
        dc2.client(timeout=TIMEOUT_S) as dc2_client,
        dc1.client(timeout=TIMEOUT_S) as here,
    ):
        wait_for_remote(lambda: remote.kv_put("a", "1") and b"", b"")
        with remote.lock("nightly", ttl=3600) as lock:
            remote.kv_put("a", "2", fence=lock.fence)
            with pytest.raises(LockTakenError):
                dc2_client.lock("nightly", ttl=3600, wait=0.2).acquire()
        with dc2_client.lock("nightly", ttl=3600, wait=TIMEOUT_S):
            pass
        assert here.kv_get("a") is None
    assert coordctl_output(dc1, "kv", "get", "a", "--datacenter", "dc2").strip() == "2"
    assert "can't subscribe" in coordctl_output(dc1, "--datacenter", "dc2", "watch", "kv", "a", "--", "true", status=1)


def test_remote_lock_through_an_agent_needs_only_the_permissions_of_a_local_one(
    pair: tuple[Cluster, Cluster], tmp_path: Path
) -> None:
    dc1, dc2 = pair
    root, app = ("--token-file", str(tmp_path / "root")), tmp_path / "app"
    coordctl_output(dc2, "acl", "bootstrap", "--out", root[1])
    rules = 'lock "nightly" { policy = "write" } session_prefix "" { policy = "write" }'
    coordctl_output(dc2, *root, "acl", "policy", "write", "app", rules)
    coordctl_output(dc2, *root, "acl", "token", "create", "--policy", "app", "--out", str(app))
    options = {"datacenter": "dc2", "token": app.read_text().strip(), "timeout": TIMEOUT_S}
    with dc1.agent() as agent:
        for client in (Client(agent=str(agent.socket), **options), HttpClient(agent.http, **options)):
            with client:
                wait_for_remote(lambda client=client: client.read(KvList("")).value.pairs or b"", b"")
                with client.lock("nightly", ttl=3600, wait=TIMEOUT_S) as lock:
                    assert lock.token


def watches(client: Client) -> int:
    return int(request_types.expect(client.request(InfoRequest()), Info).figures["watches"])


def test_remote_blocking_query_returns_on_a_change(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:
        index = remote.kv_put("a", "1").index
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
        before = watches(remote)
        waiting = here.start(
            request_types.forward_to_datacenter("dc2", request_types.read(KvGet("a"), index=index, wait=600))
        )
        wait_for(lambda: watches(remote) > before, "the query to block in dc2")
        remote.kv_put("a", "2")
        result = waiting.result(timeout=TIMEOUT_S)
        assert isinstance(result, ReadResult)
        assert isinstance(result.value, KvPairs)
        assert result.value.pairs[0].value == b"2"


def test_many_remote_blocking_queries_starve_nobody_and_are_cancelled_with_their_client(
    pair: tuple[Cluster, Cluster],
) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:
        remote.kv_put("a", "1")
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
        before = watches(remote)
        waiting = request_types.forward_to_datacenter(
            "dc2", request_types.read(KvGet("a"), index=remote.read(KvGet("a")).index, wait=600)
        )
        with dc1.client(timeout=TIMEOUT_S) as greedy:
            calls = [greedy.start(waiting) for _ in range(600)]
            wait_for(lambda: watches(remote) >= before + 600, "all queries to block in dc2")
            assert get_remote(here, "dc2") == b"1"
            calls.pop().cancel()
            wait_for(lambda: watches(remote) == before + 599, "the cancellation of one query")
        wait_for(lambda: watches(remote) == before, "the cancellation of all queries")


def test_remote_service_is_known_during_a_partition_and_after_a_restart(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    request = wrap_for_forwarding("dc2", Read(ServiceHealth("web"), "stale"), "web")

    def health(client: Client) -> ReadResult | None:
        try:
            return request_types.expect(client.request(request), ReadResult)
        except NoPathError, OutcomeUnknownError:
            return None

    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:
        remote.write(Register("n1", "10.0.0.1", services=(ServiceDefinition("web1", "web"),)))
        fresh = wait_for(lambda: health(here), "an answer")
        assert isinstance(fresh.value, Health)
        assert fresh.value.entries[0].service.service.id == "web1"
        dc2.servers[0].partition()
        cached = wait_for(lambda: (now := health(here)) and now.age_ms and now, "an age")
        assert cached.value == fresh.value
        wait_for(lambda: any(dc1.servers[0].directory.rglob("elsewhere.cache")), "the cache file")
        dc1.servers[0].kill()
        dc1.servers[0].start()
        again = wait_for(lambda: health(here), "an answer after the restart")
        assert again.value == fresh.value
        assert again.age_ms > cached.age_ms


def test_commands_use_cached_keys_with_or_without_ttls(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:
        remote.kv_put("b", "2")
        remote.kv_put("a", "1")
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
    with Client(dc1.addresses, datacenter="dc2", timeout=TIMEOUT_S) as forwarding:
        for query in (KvGet("a"), KvList("a", lasting=True, with_expiring=True), KvGet("b", with_expiry=True)):
            forwarding.read(query, consistency="stale")
        dc2.servers[0].partition()
        wait_for(lambda: forwarding.read(KvGet("a"), consistency="stale").age_ms, "an age")
    options = "--datacenter", "dc2", "--consistency", "stale"
    assert json.loads(run_coordctl(dc1, "kv", "get", "a", "-o", "json", *options))["key"] == "a"
    assert [pair["key"] for pair in json.loads(run_coordctl(dc1, "kv", "export", "a", *options))] == ["a"]
    assert run_coordctl(dc1, "kv", "get", "b", *options) == "2"


def test_stale_list_stays_current_when_its_keys_move_to_a_remote_group(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:

        def listed() -> list[str]:
            keys, after = list[str](), ""
            while True:
                read = request_types.read(KvList("", keys_only=True, after=after), consistency="stale")
                page = request_types.expect(here.ask(request_types.forward_to_datacenter("dc2", read)).value, Keys)
                keys += page.keys
                if not (after := page.next):
                    return keys

        remote.kv_put("a", "1")
        wait_for_remote(lambda: get_remote(here, "dc2"), b"1")
        assert listed() == ["a"]
        run_coordctl(dc2, "group", "add", "metrics", "--prefix", "m/", "--force")
        remote.kv_put("m/1", "1")
        remote.kv_put("z", "1")
        wait_for(lambda: listed() == ["a", "m/1", "z"], "the keys of both clusters")
        steps = tuple(Step(look=Look("key", key)) for key in ("a", "m/1"))
        both = request_types.read(ReadTransaction(steps), consistency="stale")
        result = here.ask(request_types.forward_to_datacenter("dc2", both)).value
        assert [pair.key for _, pair in request_types.expect(result, Transacted).keys] == ["a", "m/1"]


def test_coordctl_reaches_the_groups_of_a_remote_datacenter(pair: tuple[Cluster, Cluster]) -> None:
    dc1, dc2 = pair
    run_coordctl(dc2, "group", "add", "metrics", "--prefix", "m/", "--force")
    (group,) = json.loads(run_coordctl(dc1, "--datacenter", "dc2", "group", "list", "-o", "json"))
    assert (group["fault"], len(group["servers"])) == ("", 1)
    run_coordctl(dc1, "--datacenter", "dc2", "kv", "put", "m/1", "1")
    run_coordctl(dc1, "--datacenter", "dc2", "group", "merge", "metrics")
    with dc2.client(timeout=TIMEOUT_S) as remote:
        assert get_value(remote, "m/1") == b"1"


def test_template_keeps_the_last_remote_value_during_a_partition(pair: tuple[Cluster, Cluster], tmp_path: Path) -> None:
    dc1, dc2 = pair
    source, output = tmp_path / "in.ctmpl", tmp_path / "made"
    source.write_text('{{ key "a@dc2" }} {{ key "a@dc1" }}')
    command = [*program("coordctl"), "template", "--consul", f"{source}:{output}"]
    with dc1.client(timeout=TIMEOUT_S) as here, dc2.client(timeout=TIMEOUT_S) as remote:
        here.kv_put("a", "here")
        remote.kv_put("a", "there")

        def shows(text: str) -> None:
            wait_for(lambda: output.exists() and output.read_text() == text, text)

        with subprocess.Popen(command, env=dc1.environment) as template:
            try:
                shows("there here")
                remote.kv_put("a", "changed")
                shows("changed here")
                dc2.servers[0].partition()
                here.kv_put("a", "goes on")
                shows("changed goes on")
                dc2.servers[0].reconnect()
                remote.kv_put("a", "back")
                shows("back goes on")
            finally:
                template.terminate()


def test_template_waits_for_an_unreachable_datacenter_unless_run_once(
    pair: tuple[Cluster, Cluster], tmp_path: Path
) -> None:
    dc1, _ = pair
    source, stderr = tmp_path / "in.ctmpl", tmp_path / "said"
    source.write_text('{{ range service "web@dc9" }}{{ end }}{{ key "a@dc9" }}')
    assert "No path to datacenter" in coordctl_output(dc1, "template", "--consul", "--once", f"{source}:-", status=1)
    command = [*program("coordctl"), "template", "--consul", f"{source}:-"]
    with stderr.open("w") as errors, subprocess.Popen(command, env=dc1.environment, stderr=errors) as template:
        try:
            wait_for(lambda: "there is no path to datacenter dc9" in stderr.read_text(), "the reason")
            assert template.poll() is None
        finally:
            template.terminate()
    assert stderr.read_text().count("dc9") == 1


class MovableCluster(ServerCluster):
    """A single server whose addresses can change."""

    def __init__(self, directory: Path, name: str) -> None:
        self.name = name
        super().__init__(directory, count=1)

    def move(self) -> None:
        """Restart the server at new addresses, like a recreated container."""
        (server,) = self.servers
        server.kill()
        raft, client = self.new_ports(2)
        server.raft_address, server.client_address = f"127.0.0.1:{raft}", f"127.0.0.1:{client}"
        self.configure()
        server.start()


def test_datacenter_announces_new_addresses_after_a_restart(tmp_path: Path) -> None:
    with MovableCluster(tmp_path / "one", "dc1") as dc1, MovableCluster(tmp_path / "two", "dc2") as dc2:
        for site in (dc1, dc2):
            site.bootstrap()
        root, file = str(tmp_path / "root"), str(tmp_path / "file")
        run_coordctl(dc2, "acl", "bootstrap", "--out", root)
        run_coordctl(dc2, "datacenter", "invite", "--out", file, "--token-file", root)
        run_coordctl(dc1, "datacenter", "join", file)
        dc1.move()
        with dc2.client() as client:
            (known,) = wait_for(lambda: datacenters(client).joined, "the gateway to list the datacenter")
            wait_for(lambda: not datacenters(client).joined[0].up, "the WAN link to fail")
            wait_for(lambda: datacenters(client).joined[0].up, "the new addresses")
            assert datacenters(client).joined[0].cluster_id == known.cluster_id
