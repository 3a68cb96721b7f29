"""Joined clusters, with real servers on both sides: joining by one file, asking elsewhere, and what a cut line does."""

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path

import pytest

from coordd.client import Client, request_types
from coordd.client.http_client import HttpClient
from coordd.errors import DeniedError, LockTakenError, NoPathError, OutcomeUnknownError
from coordd.messages.client import Info, InfoRequest, Read, ReadResult
from coordd.messages.codec import wrap_for_forwarding as elsewhere_body
from coordd.messages.command import AclPutPolicy, AclPutToken, KvPut, Register, ServiceDefinition
from coordd.messages.datacenter import Datacenters, DatacentersRequest
from coordd.messages.query import Health, KvGet, KvPairs, ListTokens, ServiceHealth
from coordd.processes.children import program
from coordd.testing import Cluster
from tests.e2e.agents import coordctl as of_site
from tests.e2e.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for


def coordctl(cluster: Cluster, *words: str, code: int = 0) -> str:
    done = subprocess.run(
        [*program("coordctl"), *words], env=cluster.environment, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert done.returncode == code, done
    return done.stdout + done.stderr


def named(name: str) -> Cluster:
    return Cluster(1, settings={"cluster_name": name})


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[tuple[Cluster, Cluster]]:
    """Two clusters that have joined."""
    with ExitStack() as stack:
        one, other = (stack.enter_context(named(name)) for name in ("dc1", "dc2"))
        coordctl(one, "datacenter", "invite", "--out", str(tmp_path / "file"))
        coordctl(other, "datacenter", "join", str(tmp_path / "file"))
        yield one, other


def there(client: Client, datacenter: str, key: str = "a") -> bytes | None:
    """The value of a key there."""
    found = client.ask(request_types.forward_to_datacenter(datacenter, request_types.kv_get(key, "default")))
    return None if found is None else found.value


def soon(ask: Callable[[], bytes | None], value: bytes) -> None:
    def asked() -> bool:
        try:
            return ask() == value
        except (NoPathError, OutcomeUnknownError):
            return False

    wait_for(asked, "a path")


def processes(cluster: Cluster) -> list[int]:
    """The gateways of all servers of a cluster."""
    parents = {server.pid for server in cluster.servers}
    found = []
    for status in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = status.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(fields[1]) in parents and fields[0] != "Z":
            found.append(int(status.parent.name))
    return found


@pytest.mark.promised
def test_two_clusters_join_by_one_file_and_ask_each_other(pair: tuple[Cluster, Cluster]) -> None:
    one, other = pair
    with one.client(timeout=TIMEOUT_S) as here, other.client(timeout=TIMEOUT_S) as remote:
        remote.kv_put("a", "of dc2")
        soon(lambda: there(here, "dc2"), b"of dc2")
        here.ask(request_types.forward_to_datacenter("dc2", request_types.write(KvPut("b", b"from dc1"))))
        assert there(remote, "dc1") is None
        found = remote.kv_get("b")
        assert found is not None
        assert found.value == b"from dc1"
        wait_for(
            lambda: all(
                row.up and row.round_trip_us for client in (here, remote) for row in datacenters(client).joined
            ),
            "round trips at both ends",
        )
    assert "reached" in coordctl(one, "datacenter", "list")
    assert "left datacenter dc2" in coordctl(one, "datacenter", "leave", "dc2")
    wait_for(lambda: not processes(one), "the end of the gateway")
    coordctl(one, "datacenter", "leave", "dc2", code=3)


def datacenters(client: Client) -> Datacenters:
    return request_types.expect(client.request(DatacentersRequest()), Datacenters)


def test_partition_fails_remote_requests_at_once_and_costs_nothing_locally(pair: tuple[Cluster, Cluster]) -> None:
    one, other = pair
    with one.client(timeout=TIMEOUT_S) as here, other.client(timeout=TIMEOUT_S) as remote:
        remote.kv_put("a", "1")
        soon(lambda: there(here, "dc2"), b"1")
        waiting = here.start(
            request_types.forward_to_datacenter("dc2", request_types.read(KvGet("a"), index=1 << 40, wait=50))
        )
        other.servers[0].partition()
        with pytest.raises((NoPathError, OutcomeUnknownError)):
            waiting.result(timeout=TIMEOUT_S)
        with pytest.raises(NoPathError, match=r"^No path to datacenter$"):
            there(here, "dc2")
        here.kv_put("here", "works")
        other.servers[0].reconnect()
        soon(lambda: there(here, "dc2"), b"1")


def test_a_gateway_that_is_killed_comes_back_and_ends_with_its_server(pair: tuple[Cluster, Cluster]) -> None:
    one, other = pair
    with one.client(timeout=TIMEOUT_S) as here, other.client(timeout=TIMEOUT_S) as remote:
        remote.kv_put("a", "1")
        soon(lambda: there(here, "dc2"), b"1")
        (gateway,) = processes(one)
        subprocess.run(["kill", "-9", str(gateway)], check=True)
        wait_for(lambda: processes(one) not in ([], [gateway]), "another gateway")
        soon(lambda: there(here, "dc2"), b"1")
        (gateway,) = processes(one)
        one.servers[0].kill()
        wait_for(lambda: not Path(f"/proc/{gateway}").exists(), "the end of the gateway")
        one.servers[0].start()
        soon(lambda: there(here, "dc2"), b"1")


def test_an_invitation_is_for_one_cluster(tmp_path: Path, pair: tuple[Cluster, Cluster]) -> None:
    one, _ = pair
    with named("dc3") as third:
        assert "dc1 refuses: this invitation" in coordctl(third, "datacenter", "join", str(tmp_path / "file"), code=4)
        with third.client() as client:
            assert datacenters(client).joined == ()
    with named("dc1") as namesake:
        coordctl(one, "datacenter", "invite", "--out", str(tmp_path / "another"))
        assert "cluster_name" in coordctl(namesake, "datacenter", "join", str(tmp_path / "another"), code=1)


def test_with_access_control_only_what_was_named_may_be_read(tmp_path: Path) -> None:
    with named("dc1") as one, named("dc2") as other:
        root = coordctl(one, "acl", "bootstrap", "--out", str(tmp_path / "root"))
        assert root
        token = (tmp_path / "root").read_text().strip()
        with one.client(token=token, timeout=TIMEOUT_S) as client:
            client.kv_put("app/a", "1")
            client.kv_put("secret", "1")
        words = ["datacenter", "invite", "--prefix", "app/", "--out", str(tmp_path / "file")]
        coordctl(one, *words, "--token-file", str(tmp_path / "root"))
        coordctl(other, "datacenter", "join", str(tmp_path / "file"))
        invited = json.loads((tmp_path / "file").read_text())
        for token in {invited["token"], invited["secret"]}:  # the file opens nothing
            with other.client(token=token, timeout=TIMEOUT_S) as client, pytest.raises(DeniedError):
                soon(lambda client=client: there(client, "dc1", "app/a"), b"1")  # type: ignore[misc]
        coordctl(other, "kv", "follow", "app/", "--from", "dc1")
        coordctl(other, "kv", "follow", "secret", "--from", "dc1", code=1)
        with other.client(timeout=TIMEOUT_S) as client:
            wait_for(lambda: client.kv_get("app/a"), "a copy")
            assert client.kv_get("secret") is None


def test_granting_permissions_in_a_join_requires_acl_write(tmp_path: Path) -> None:
    with named("dc1") as one, named("dc2") as other:
        coordctl(one, "datacenter", "invite", "--out", str(tmp_path / "file"))
        coordctl(other, "acl", "bootstrap", "--out", str(tmp_path / "root"))
        root = (tmp_path / "root").read_text().strip()
        with other.client(token=root, timeout=TIMEOUT_S) as client:
            client.write(AclPutPolicy("operators", '{"operator": "write"}'))
            client.write(AclPutToken("op", sha256(b"operator").digest(), ("operators",)))
            (tmp_path / "operator").write_text("operator")
            words = ["--service", "web", "--token-file", str(tmp_path / "operator")]
            coordctl(other, "datacenter", "join", str(tmp_path / "file"), *words, code=4)
            coordctl(other, "datacenter", "invite", *words, code=4)
            assert datacenters(client).joined == ()
            coordctl(
                other,
                "datacenter",
                "join",
                str(tmp_path / "file"),
                "--service",
                "web",
                *words[2:3],
                str(tmp_path / "root"),
            )
            assert len(client.read(ListTokens()).value.tokens) == 3
            coordctl(other, "datacenter", "leave", "dc1", *words[2:])
            assert len(client.read(ListTokens()).value.tokens) == 2


def test_a_client_of_the_other_datacenter_has_keys_and_locks_there(pair: tuple[Cluster, Cluster]) -> None:
    one, other = pair
    with (
        Client(one.addresses, datacenter="dc2", timeout=TIMEOUT_S) as remote,
        other.client(timeout=TIMEOUT_S) as elsewhere,
        one.client(timeout=TIMEOUT_S) as here,
    ):
        soon(lambda: remote.kv_put("a", "1") and b"", b"")
        with remote.lock("nightly", ttl=30) as lock:
            remote.kv_put("a", "2", fence=lock.fence)
            with pytest.raises(LockTakenError):
                elsewhere.lock("nightly", wait=0.2).acquire()
        with elsewhere.lock("nightly", wait=TIMEOUT_S):
            pass
        assert here.kv_get("a") is None
    assert coordctl(one, "kv", "get", "a", "--datacenter", "dc2").strip() == "2"
    assert "subscriptions" in coordctl(one, "--datacenter", "dc2", "watch", "kv", "a", "--", "true", code=1)


def test_remote_lock_through_an_agent_needs_only_the_permissions_of_a_local_one(
    pair: tuple[Cluster, Cluster], tmp_path: Path
) -> None:
    one, other = pair
    root, app = ("--token-file", str(tmp_path / "root")), tmp_path / "app"
    coordctl(other, "acl", "bootstrap", "--out", root[1])
    rules = 'lock "nightly" { policy = "write" } session_prefix "" { policy = "write" }'
    coordctl(other, *root, "acl", "policy", "write", "app", rules)
    coordctl(other, *root, "acl", "token", "create", "--policy", "app", "--out", str(app))
    options = {"datacenter": "dc2", "token": app.read_text().strip(), "timeout": TIMEOUT_S}
    with one.agent() as agent:
        for client in (Client(agent=str(agent.socket), **options), HttpClient(agent.http, **options)):
            with client:
                soon(lambda client=client: client.kv_list() or b"", b"")
                with client.lock("nightly", ttl=30, wait=TIMEOUT_S) as lock:
                    assert lock.token


def test_a_waiting_read_ends_with_the_change_there(pair: tuple[Cluster, Cluster]) -> None:
    one, other = pair
    with one.client(timeout=TIMEOUT_S) as here, other.client(timeout=TIMEOUT_S) as remote:
        index = remote.kv_put("a", "1").index
        soon(lambda: there(here, "dc2"), b"1")
        waiting = here.start(
            request_types.forward_to_datacenter("dc2", request_types.read(KvGet("a"), index=index, wait=50))
        )
        time.sleep(0.2)
        remote.kv_put("a", "2")
        found = waiting.result(timeout=TIMEOUT_S)
        assert isinstance(found, ReadResult)
        assert isinstance(found.value, KvPairs)
        assert found.value.pairs[0].value == b"2"


def test_heavy_waiter_leaves_link_capacity_to_others_and_its_waits_end_with_it(
    pair: tuple[Cluster, Cluster],
) -> None:
    one, other = pair
    with one.client(timeout=TIMEOUT_S) as here, other.client(timeout=TIMEOUT_S) as remote:

        def watches() -> int:
            return int(request_types.expect(remote.request(InfoRequest()), Info).figures["watches"])

        remote.kv_put("a", "1")
        soon(lambda: there(here, "dc2"), b"1")
        before = watches()
        waiting = request_types.forward_to_datacenter(
            "dc2", request_types.read(KvGet("a"), index=remote.read(KvGet("a")).index, wait=600)
        )
        with one.client(timeout=TIMEOUT_S) as greedy:
            begun = [greedy.start(waiting) for _ in range(600)]
            wait_for(lambda: watches() >= before + 600, "all to wait there")
            assert there(here, "dc2") == b"1"
            begun.pop().cancel()
            wait_for(lambda: watches() == before + 599, "the end of what was given up")
        wait_for(lambda: watches() == before, "the end of all that waited")


def test_remote_service_is_known_during_a_partition_and_after_a_restart(pair: tuple[Cluster, Cluster]) -> None:
    one, other = pair
    asked = elsewhere_body("dc2", Read(ServiceHealth("web"), "stale"), "web")

    def health(client: Client) -> ReadResult | None:
        try:
            return request_types.expect(client.request(asked), ReadResult)
        except (NoPathError, OutcomeUnknownError):
            return None

    with one.client(timeout=TIMEOUT_S) as here, other.client(timeout=TIMEOUT_S) as remote:
        remote.write(Register("n1", "10.0.0.1", services=(ServiceDefinition("web1", "web"),)))
        found = wait_for(lambda: health(here), "an answer")
        assert isinstance(found.value, Health)
        assert found.value.entries[0].service.service.id == "web1"
        other.servers[0].partition()
        cut = wait_for(lambda: (now := health(here)) and now.age_ms and now, "an age")
        assert cut.value == found.value
        wait_for(lambda: any(one.servers[0].directory.rglob("elsewhere.cache")), "a file of copies")
        one.servers[0].kill()
        one.servers[0].start()
        again = wait_for(lambda: health(here), "an answer after the restart")
        assert again.value == found.value
        assert again.age_ms > cut.age_ms


def test_template_keeps_the_last_remote_value_during_a_partition(pair: tuple[Cluster, Cluster], tmp_path: Path) -> None:
    one, other = pair
    source, made = tmp_path / "in.ctmpl", tmp_path / "made"
    source.write_text('{{ key "a@dc2" }} {{ key "a@dc1" }}')
    command = [*program("coordctl"), "template", "--consul", f"{source}:{made}"]
    with one.client(timeout=TIMEOUT_S) as here, other.client(timeout=TIMEOUT_S) as remote:
        here.kv_put("a", "here")
        remote.kv_put("a", "there")

        def shows(text: str) -> None:
            wait_for(lambda: made.exists() and made.read_text() == text, text)

        with subprocess.Popen(command, env=one.environment) as template:
            try:
                shows("there here")
                remote.kv_put("a", "changed")
                shows("changed here")
                other.servers[0].partition()
                here.kv_put("a", "goes on")
                shows("changed goes on")
                other.servers[0].reconnect()
                remote.kv_put("a", "back")
                shows("back goes on")
            finally:
                template.terminate()


def test_a_template_waits_for_a_path_and_ends_without_one_if_it_runs_once(
    pair: tuple[Cluster, Cluster], tmp_path: Path
) -> None:
    one, _ = pair
    source, said = tmp_path / "in.ctmpl", tmp_path / "said"
    source.write_text('{{ range service "web@dc9" }}{{ end }}{{ key "a@dc9" }}')
    assert "No path to datacenter" in coordctl(one, "template", "--consul", "--once", f"{source}:-", code=1)
    command = [*program("coordctl"), "template", "--consul", f"{source}:-"]
    with said.open("w") as errors, subprocess.Popen(command, env=one.environment, stderr=errors) as template:
        try:
            wait_for(lambda: "there is no path to datacenter dc9" in said.read_text(), "the reason")
            assert template.poll() is None
        finally:
            template.terminate()
    assert said.read_text().count("dc9") == 1


class Site(ServerCluster):
    """One server, whose addresses the test changes."""

    def __init__(self, directory: Path, name: str) -> None:
        self.name = name
        super().__init__(directory, count=1)

    def move(self) -> None:
        """As a container that is made anew after a power cut."""
        (server,) = self.servers
        server.kill()
        raft, client = self.new_ports(2)
        server.raft_address, server.client_address = f"127.0.0.1:{raft}", f"127.0.0.1:{client}"
        self.configure()
        server.start()


def test_site_that_restarts_with_other_addresses_announces_them(tmp_path: Path) -> None:
    with Site(tmp_path / "one", "dc1") as one, Site(tmp_path / "two", "dc2") as two:
        for site in (one, two):
            site.bootstrap()
        root, file = str(tmp_path / "root"), str(tmp_path / "file")
        assert not of_site(two, "acl", "bootstrap", "--out", root).returncode
        assert not of_site(two, "datacenter", "invite", "--out", file, "--token-file", root).returncode
        assert not of_site(one, "datacenter", "join", file).returncode
        one.move()
        with two.client() as client:
            (known,) = datacenters(client).joined
            wait_for(lambda: not datacenters(client).joined[0].up, "the loss of the line")
            wait_for(lambda: datacenters(client).joined[0].up, "the new addresses")
            assert datacenters(client).joined[0].cluster_id == known.cluster_id
