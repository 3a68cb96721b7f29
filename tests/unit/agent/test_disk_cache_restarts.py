"""What a whole agent answers from its disk cache after a restart, and how old it says that is."""

import asyncio
import contextlib
import json
import time
import typing
from collections import Counter
from pathlib import Path
from typing import Any

import dnslib
import pytest

from coordd.errors import DiskFullError
from coordd.messages.command import AclDeleteToken, CheckDefinition, Deregister, Register, ServiceDefinition
from coordd.messages.coordinate import Coordinate, UpdateCoordinates
from coordd.messages.prepared_query import DeletePreparedQuery, PreparedQuery, PutPreparedQuery
from coordd_agent.dns import names
from coordd_agent.services.store import write_durably
from coordd_agent.settings import CacheSettings, DnsSettings
from coordd_agent.views import disk_cache
from coordd_agent.views.disk_cache import FILE
from tests.correctness.sim.agents.cluster import SimulatedCluster, accessor_of
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.virtual.network import Conditions
from tests.unit.agent.support.cluster import UnitCluster, secret_hash
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway

pytestmark = pytest.mark.slow

WEB, OLD, NEW = "web.service.consul", "10.1.0.1", "10.1.0.2"
READ_ALL = {"service_prefix": {"": "read"}, "node_prefix": {"": "read"}}
NODE_ID = "0f3c5a1e-9b7d-4c28-a6e1-f04b7d92c355"
QUERY_ID = "11111111-2222-4333-8444-555555555555"
QUESTIONS = {
    "NOERROR": """
        web.service.consul/A web.service.coord/SRV web.service.dc1.consul/ANY v1.web.service.consul/A
        _web._v1.service.consul/SRV web.service.consul/AAAA alias.service.consul/A
        consul.service.consul/A consul.service.consul/SRV consul/SOA consul/NS here.node.consul/A
        n1.node.consul/A n1.node.consul/TXT 0f3c5a1e.node.consul/A 0f3c5a1e-9b7d-4c28-a6e1-f04b7d92c355.node.consul/A
        1.0.3.10.in-addr.arpa/PTR 1.0.1.10.in-addr.arpa/PTR 1.0.0.10.in-addr.arpa/PTR
        0a010001.addr.consul/A service.coord/A
        plain.query.consul/A plain.query.consul/SRV geo-web.query.consul/A near.query.consul/A by-ip.query.consul/A
        11111111-2222-4333-8444-555555555555.query.consul/A servers.query.consul/A failover.query.consul/A
        far.service.dc2.consul/A far.service.dc2.consul/SRV f1.node.dc2.consul/A there.query.dc2.consul/A
        consul.service.dc2.consul/A
    """,
    "NXDOMAIN": """
        none.service.consul/A v2.web.service.consul/A sick.service.consul/A web.connect.consul/A none.node.consul/A
        none.query.consul/A geo-none.query.consul/A 9.9.9.10.in-addr.arpa/PTR none.service.dc2.consul/A
        web.service.dc9.consul/A a.b.consul/A
    """,
    "REFUSED": "example.com/A",
}


class Disk:
    """Counts the writes of the disk cache. A write of more than `free` bytes fails."""

    def __init__(self) -> None:
        self.free = 1 << 30
        self.can_replace = True
        """Whether there is space for a new file beside the old one."""
        self.writes = Counter[str]()

    def write(self, path: Path, content: bytes) -> None:
        if len(content) > self.free or (path.exists() and not self.can_replace):
            raise DiskFullError(f"{path} can't be written")
        self.writes[path.name] += 1
        write_durably(path, content)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    disk = Disk()
    monkeypatch.setattr(disk_cache, "write_durably", disk.write)
    return disk


def reboot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the next agent another boot id."""
    boot = f"boot at {time.monotonic()}"
    monkeypatch.setattr(disk_cache, "proofs_of_host", lambda sources: (boot,))


def step_wall_clock(patch: pytest.MonkeyPatch, seconds: float) -> None:
    before = time.time
    patch.setattr(time, "time", lambda: before() + seconds)


async def start(cluster: UnitCluster, token: str | None = None, **settings: Any) -> SimulatedHost:
    """Return an agent that has resolved `web`, which runs on another host."""
    cluster.register("web", OLD, "n1")
    host = await cluster.start_agent("h1", token, **settings)
    assert await host.resolve(WEB) == [OLD]
    return host


async def restart(host: SimulatedHost, how: str = "stop") -> None:
    await getattr(host, how)()
    await host.start()


async def age_s(host: SimulatedHost, service: str = "web") -> float:
    with contextlib.closing(host.client()) as client:
        return int((await client.info()).figures[f"cache.service.{service}"]) / 1000


async def rcode(host: SimulatedHost, name: str = WEB) -> str:
    return str(dnslib.RCODE[(await host.dns(name)).header.rcode])


# --- ages ---


@pytest.mark.parametrize("how", ["stop", "kill", "power cut"])
async def test_age_counts_from_the_outage_after_a_quiet_time(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    host = await start(cluster, cache=CacheSettings(max_stale_ms=30_000))
    await asyncio.sleep(135)
    await cluster.disconnect()
    began = time.monotonic()
    for _ in range(3):
        await (host.stop() if how == "stop" else host.kill())
        await asyncio.sleep(5)
        if how == "power cut":
            reboot(monkeypatch)
        await host.start()
        assert await host.resolve(WEB) == [OLD]
        outage_s = time.monotonic() - began
        assert outage_s <= await age_s(host) <= outage_s + 6
    await asyncio.sleep(13)
    await restart(host)
    assert await rcode(host) == "SERVFAIL"


@pytest.mark.parametrize("step_s", [-3600, 3600])
@pytest.mark.parametrize("when", ["while it runs, before a reboot", "while it is down"])
async def test_age_ignores_a_step_of_the_wall_clock(cluster: UnitCluster, step_s: int, when: str) -> None:
    host = await start(cluster, cache=CacheSettings(max_stale_ms=30_000))
    await cluster.disconnect()
    with pytest.MonkeyPatch.context() as patch:
        await asyncio.sleep(5)
        if when == "while it is down":
            await host.kill()
        step_wall_clock(patch, step_s)
        await asyncio.sleep(5)
        if host.up:
            await host.kill()
            reboot(patch)
        await host.start()
        assert 10 <= await age_s(host) <= 14


@pytest.mark.parametrize(("max_stale_ms", "expected"), [(0, "NOERROR"), (7 * 86_400_000, "SERVFAIL")])
async def test_age_exceeds_any_limit_if_the_clock_is_behind_after_a_reboot(
    cluster: UnitCluster, max_stale_ms: int, expected: str
) -> None:
    host = await start(cluster, cache=CacheSettings(max_stale_ms=max_stale_ms))
    await host.stop()
    await cluster.disconnect()
    with pytest.MonkeyPatch.context() as patch:
        reboot(patch)
        step_wall_clock(patch, -3600)
        await host.start()
        assert await rcode(host) == expected


async def test_server_without_a_leader_does_not_reset_the_age(cluster_of_three: SimulatedCluster) -> None:
    cluster = cluster_of_three
    await cluster.client().write(Register("n1", OLD, services=(ServiceDefinition("web", "web"),)))
    host = await cluster.start_agent()
    assert await host.resolve(WEB) == [OLD]
    await asyncio.sleep(2)
    await host.stop()
    for server in cluster.servers.values():
        server.crash()
    await asyncio.sleep(20)
    cluster.servers["s1"].start()
    await host.start()
    for _ in range(2):
        await asyncio.sleep(3)
        assert await age_s(host) >= 23
        await restart(host)


async def test_idle_agent_writes_only_the_ages(cluster: UnitCluster, disk: Disk) -> None:
    await start(cluster)
    await asyncio.sleep(10)
    disk.writes.clear()
    await asyncio.sleep(120)
    assert disk.writes == {"last-known-ages.json": 4}


async def test_busy_service_that_does_not_fit_slows_the_writes_down(
    cluster: UnitCluster, disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_cache, "MAX_BYTES", 20_000)
    services = tuple(ServiceDefinition(f"big{number}", "big") for number in range(200))
    cluster.state.done(Register("n2", NEW, services=services))
    host = await start(cluster)
    assert await host.resolve("big.service.consul")
    await asyncio.sleep(10)
    disk.writes.clear()
    for number in range(24):
        cluster.register("big", f"10.2.0.{number}", "n3")
        await asyncio.sleep(5)
    assert disk.writes[FILE] == 1


async def test_full_disk_does_not_make_old_content_look_new(
    cluster: UnitCluster, disk: Disk, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.register("db", OLD, "n2")
    host = await start(cluster, cache=CacheSettings(max_stale_ms=30_000))
    await host.resolve("db.service.consul")
    await asyncio.sleep(10)
    disk.free = 500
    cluster.register("web", NEW, "n1")
    await asyncio.sleep(40)
    assert caplog.text.count("not saved") == 1
    await cluster.disconnect()
    await restart(host, "kill")
    assert (await rcode(host), await rcode(host, "db.service.consul")) == ("SERVFAIL", "NOERROR")
    assert await age_s(host) >= 40


async def test_change_is_saved_once_the_disk_has_space(cluster: UnitCluster, disk: Disk) -> None:
    host = await start(cluster)
    disk.free = 0
    cluster.register("web", NEW, "n1")
    await asyncio.sleep(10)
    disk.free = 1 << 30
    await asyncio.sleep(10)
    await cluster.disconnect()
    await restart(host, "kill")
    assert await host.resolve(WEB) == [NEW]


async def test_both_lists_of_views_in_an_old_file_are_restored(cluster: UnitCluster) -> None:
    host = await start(cluster)
    await cluster.disconnect()
    await host.stop()
    file = host.settings.data_dir / FILE
    saved = json.loads(file.read_text())
    file.write_text(json.dumps(saved | {"views": [], "more_views": saved["views"]}))
    await host.start()
    assert await host.resolve(WEB) == [OLD]


@pytest.mark.parametrize("other", ["older content", "content of 0.3", "damaged ages"])
async def test_ages_apply_only_to_their_own_content(cluster: UnitCluster, other: str) -> None:
    host = await start(cluster, cache=CacheSettings(max_stale_ms=30_000))
    await asyncio.sleep(6)
    file = host.settings.data_dir / FILE
    saved = json.loads(file.read_text())
    cluster.register("web", NEW, "n1")
    await asyncio.sleep(20)
    await cluster.disconnect()
    await host.kill()
    if other == "damaged ages":
        file.with_name("last-known-ages.json").write_text("{")
    else:
        if other == "content of 0.3":
            saved["at"] = saved["ages"]["at"]["wall"] - max(saved["ages"]["ages_ms"]) / 1000
        fields = saved if other == "older content" else ("at", "enabled", "token", "rules", "cluster", "held", "views")
        file.write_text(json.dumps({field: saved[field] for field in fields}))
    await host.start()
    assert await host.resolve(WEB) == [NEW if other == "damaged ages" else OLD]
    assert 20 <= await age_s(host) <= 30


# --- kinds of names ---


def fill(cluster: UnitCluster, dc2: UnitCluster) -> None:
    web = ServiceDefinition("web", "web", ("v1",), OLD, 80)
    alias, sick = ServiceDefinition("alias", "alias", address="n1.node.consul"), ServiceDefinition("sick", "sick")
    check = CheckDefinition("c", "c", "critical", "sick")
    cluster.state.done(
        Register("n1", "10.3.0.1", NODE_ID, {"rack": "r1"}, services=(web, alias, sick), checks=(check,))
    )
    cluster.state.done(UpdateCoordinates((("n1", Coordinate()),)))
    queries = {
        "plain": PreparedQuery("web", "plain", tags=("v1",), ttl="10s"),
        "geo": PreparedQuery("${name.suffix}", "geo-", template=True),
        "near": PreparedQuery("web", "near", near="n1"),
        "by-ip": PreparedQuery("web", "by-ip", near="_ip"),
        "servers": PreparedQuery("consul", "servers"),
        "failover": PreparedQuery("far", "failover", datacenters=("dc3", "dc2")),
        QUERY_ID: PreparedQuery("web", "by-id"),
    }
    for name, query in queries.items():
        cluster.state.done(PutPreparedQuery(name if name == QUERY_ID else f"id-{name}", query))
    dc2.state.done(Register("f1", "10.2.0.1", services=(ServiceDefinition("far", "far", port=80),)))
    dc2.state.done(PutPreparedQuery("id-there", PreparedQuery("far", "there")))


async def answers(host: SimulatedHost) -> dict[str, tuple[str, list[str]]]:
    """Return the response code and the records of each question. An SOA's serial is the time."""
    replies = {}
    for question in " ".join(QUESTIONS.values()).split():
        reply = await host.dns(*question.split("/"))
        records = [
            f"{rr.rname} {rr.ttl} {rr.rtype} {getattr(rr.rdata, 'mname', rr.rdata)}"
            for rr in (*reply.rr, *reply.auth, *reply.ar)
        ]
        replies[question] = (str(dnslib.RCODE[reply.header.rcode]), sorted(records))
    return replies


def test_questions_cover_every_kind_of_name() -> None:
    labels = (question.partition("/")[0].encode().split(b".") for question in " ".join(QUESTIONS.values()).split())
    kinds = {type(names.parse(tuple(name), 1, ("coord", "consul"), "dc1")) for name in labels}
    assert kinds == set(typing.get_args(names.Lookup))


@pytest.mark.parametrize(("how", "has_acls"), [("stop", False), ("kill", True)])
async def test_every_kind_of_name_is_answered_after_a_restart_without_servers(
    cluster: UnitCluster, start_cluster: StartCluster, how: str, has_acls: bool
) -> None:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = gateway.remotes["dc3"] = dc2 = await start_cluster()
    gateway.partitioned.add("dc3")
    fill(cluster, dc2)
    if has_acls:
        await cluster.enable_acls()
    host = await cluster.start_agent()
    before = await answers(host)
    assert {question: code for question, (code, _) in before.items()} == {
        question: code for code, questions in QUESTIONS.items() for question in questions.split()
    }
    await asyncio.sleep(6)
    await cluster.disconnect()
    for _ in range(2):
        await restart(host, how)
        assert await answers(host) == before
        await asyncio.sleep(35)  # the agent's requests time out, and it sweeps its cache
        began = time.monotonic()
        assert await answers(host) == before
        assert time.monotonic() - began < 0.5, "an answer has waited for a missing view"


async def test_remote_answers_survive_a_restart_while_the_wan_link_is_down(
    cluster: UnitCluster, start_cluster: StartCluster
) -> None:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = await start_cluster()
    gateway.remotes["dc2"].register("web", NEW)
    host = await start(cluster)
    assert await host.resolve("web.service.dc2.consul") == [NEW]
    gateway.partitioned.add("dc2")
    await restart(host)
    await asyncio.sleep(5)
    assert await host.resolve("web.service.dc2.consul") == [NEW]


async def test_remote_datacenter_with_lower_indexes_replaces_the_disk_cache(
    cluster: UnitCluster, start_cluster: StartCluster
) -> None:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = await start_cluster()
    for address in (NEW, OLD) * 5:
        gateway.remotes["dc2"].register("web", address)
    host = await cluster.start_agent()
    assert await host.resolve("web.service.dc2.consul") == [OLD]
    await host.stop()
    gateway.remotes["dc2"] = await start_cluster()
    gateway.remotes["dc2"].register("web", NEW)
    await host.start()
    assert await host.resolve("web.service.dc2.consul") == [NEW]


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_failover_skips_a_datacenter_that_is_down_for_longer_than_max_stale(
    cluster: UnitCluster, start_cluster: StartCluster, is_restarted: bool
) -> None:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = gateway.remotes["dc3"] = dc2 = await start_cluster()
    gateway.partitioned.add("dc3")
    fill(cluster, dc2)
    host = await cluster.start_agent(cache=CacheSettings(max_stale_ms=10_000))
    assert await host.resolve("failover.query.consul") == ["10.2.0.1"]
    await asyncio.sleep(20)
    if is_restarted:
        await restart(host)
        await asyncio.sleep(1)
    assert await host.resolve("failover.query.consul") == ["10.2.0.1"]


@pytest.mark.parametrize("skipped", [1, 8])
async def test_first_question_fails_over_past_unreachable_and_empty_datacenters(
    cluster: UnitCluster, start_cluster: StartCluster, skipped: int
) -> None:
    gateway, empty, last = Gateway(cluster), await start_cluster(), await start_cluster()
    gateway.remotes = {f"skipped{number}": empty for number in range(skipped)} | {"last": last}
    gateway.partitioned = {f"skipped{number}" for number in range(0, skipped, 2)}
    last.register("far", NEW)
    cluster.state.done(PutPreparedQuery("q1", PreparedQuery("far", "q", datacenters=tuple(gateway.remotes))))
    host = await cluster.start_agent()
    assert await host.resolve("q.query.consul") == [NEW]


async def test_old_servers_of_another_datacenter_do_not_affect_readiness(
    cluster: UnitCluster, start_cluster: StartCluster
) -> None:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = await start_cluster()
    host = await start(cluster, cache=CacheSettings(max_stale_ms=10_000))
    assert await host.resolve("consul.service.dc2.consul")
    await host.stop()
    gateway.partitioned.add("dc2")
    await asyncio.sleep(20)
    await host.start()
    await asyncio.sleep(5)
    assert (await host.http("GET", "/v1/coordd/ready")).status == 200


@pytest.mark.parametrize("name", ["none{}.service.consul", "geo-{}.query.consul"])
async def test_made_up_names_do_not_displace_a_service_from_the_file(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(disk_cache, "MAX_BYTES", 2_000)
    cluster.state.done(PutPreparedQuery("q1", PreparedQuery("${name.suffix}", "geo-", template=True)))
    host = await start(cluster)
    for number in range(40):
        assert await rcode(host, name.format(number)) == "NXDOMAIN"
    await cluster.disconnect()
    await restart(host)
    assert await host.resolve(WEB) == [OLD]


@pytest.mark.parametrize("service", ["${name.full}", "web"])
async def test_names_that_match_a_template_do_not_evict_a_service(cluster: UnitCluster, service: str) -> None:
    cluster.state.done(PutPreparedQuery("q1", PreparedQuery(service, "", template=True)))
    cluster.register("db", NEW, "n2")
    host = await start(cluster, cache=CacheSettings(max_entries=8, max_absent=4))
    assert await host.resolve("db.service.consul") == [NEW]
    for number in range(20):
        assert await rcode(host, f"x{number}.query.consul") != "SERVFAIL"
    await cluster.disconnect()
    assert await host.resolve("db.service.consul") == [NEW]


async def test_names_that_match_a_template_use_the_free_entries(cluster: UnitCluster) -> None:
    cluster.state.done(PutPreparedQuery("q1", PreparedQuery("web", "", template=True)))
    host = await start(cluster, cache=CacheSettings(max_entries=16, max_absent=4))
    for _ in ("with servers", "without"):
        for number in range(10):
            assert await host.resolve(f"x{number}.query.consul") == [OLD]
        await cluster.disconnect()


@pytest.mark.parametrize("reader", ["DNS", "DNS, after a restart", "DNS, without the list", "HTTP"])
async def test_views_of_a_datacenter_are_evicted_after_it_has_left(
    cluster: UnitCluster, start_cluster: StartCluster, reader: str
) -> None:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = await start_cluster()
    gateway.remotes["dc2"].register("far", NEW)
    cluster.state.done(PutPreparedQuery("q1", PreparedQuery("far", "q", datacenters=("dc2",))))
    host = await cluster.start_agent(cache=CacheSettings(idle_s=1 if "list" in reader else 600))
    if reader == "HTTP":
        assert (await host.http("GET", "/v1/query/q/execute?cached")).json["Nodes"]
    else:
        assert await host.resolve("far.service.dc2.consul") == [NEW]
    if "list" in reader:
        gateway.partitioned.add("dc2")
        await host.stop()
        await host.start()
        await asyncio.sleep(40)
    del gateway.remotes["dc2"]
    if "restart" in reader:
        await restart(host)
    await asyncio.sleep(100)
    with contextlib.closing(host.client()) as client:
        assert (await client.info()).figures["views_oldest_ms"] == 0


@pytest.mark.parametrize("outage", ["refused", "silent"])
async def test_datacenters_are_unknown_in_an_outage(
    cluster: UnitCluster, start_cluster: StartCluster, outage: str
) -> None:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = await start_cluster()
    gateway.remotes["dc2"].register("web", NEW)
    host = await cluster.start_agent()
    if outage == "refused":
        await cluster.disconnect()
    else:
        cluster.partition(["h1"])
    for _ in range(3):
        assert await rcode(host, "web.service.dc2.consul") == "SERVFAIL"
        for query in ("", "?cached"):
            assert (await host.http("GET", f"/v1/catalog/datacenters{query}")).status == 500
    await cluster.reconnect()
    cluster.network.heal()
    await asyncio.sleep(20)
    assert await host.resolve("web.service.dc2.consul") == [NEW]


async def test_server_on_a_failing_node_stays_out_of_dns(cluster: UnitCluster) -> None:
    cluster.state.done(Register("here", "10.0.0.1", checks=(CheckDefinition("disk", "disk", "critical"),)))
    host = await start(cluster)
    assert await rcode(host, "consul.service.consul") == "NXDOMAIN"
    await cluster.disconnect()
    await restart(host)
    assert await rcode(host, "consul.service.consul") == "NXDOMAIN"


# --- permissions ---


async def start_restricted(cluster: UnitCluster) -> SimulatedHost:
    """Return an agent that may read `web`, and that has resolved `db` through a query with another token."""
    await cluster.enable_acls()
    await cluster.put_token("lender", READ_ALL)
    await cluster.put_token("own", own_rules("web"))
    cluster.register("db", NEW, "n2")
    await cluster.client().write(PutPreparedQuery("q1", PreparedQuery("db", "q"), secret_hash=secret_hash("lender")))
    host = await start(cluster, "own")
    assert await host.resolve("q.query.consul") == [NEW]
    await asyncio.sleep(6)
    return host


def own_rules(*services: str) -> dict[str, object]:
    return {"node_prefix": {"": "write"}, "query_prefix": {"": "read"}, "service": dict.fromkeys(services, "read")}


async def test_token_of_a_prepared_query_is_not_saved_and_grants_nothing_else(cluster: UnitCluster) -> None:
    host = await start_restricted(cluster)
    await cluster.disconnect()
    await restart(host)
    saved = (host.settings.data_dir / FILE).read_text()
    assert not [text for text in ("lender", accessor_of("lender"), secret_hash("lender").hex()) if text in saved]
    assert await host.resolve("q.query.consul") == [NEW]
    assert await host.resolve("db.service.consul") == await host.resolve("consul.service.consul") == []


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("loss", ["policy", "query", "token of the query"])
async def test_lost_permission_does_not_return_from_the_file(
    cluster: UnitCluster, disk: Disk, monkeypatch: pytest.MonkeyPatch, loss: str, is_full: bool
) -> None:
    host = await start_restricted(cluster)
    monkeypatch.setattr(disk_cache, "MAX_PAUSE_S", 1e6)  # as with a large file
    disk.free = 0 if is_full else disk.free
    if loss == "policy":
        await cluster.put_token("own", own_rules())
    else:
        await cluster.apply(DeletePreparedQuery("q1") if loss == "query" else AclDeleteToken(accessor_of("lender")))
    await asyncio.sleep(1.5)
    name = WEB if loss == "policy" else "q.query.consul"
    before = await host.resolve(name)
    await cluster.disconnect()
    await restart(host, "kill")
    assert before == await host.resolve(name) == []


async def test_lost_permission_does_not_return_if_only_one_copy_of_the_file_fits(
    cluster: UnitCluster, disk: Disk
) -> None:
    host = await start_restricted(cluster)
    await cluster.put_token("narrower", own_rules())
    disk.can_replace = False
    slow_down(cluster)
    assert host.settings.token_file is not None
    host.settings.token_file.write_text("narrower")
    host.agent.reload()
    await host.http("GET", "/v1/agent/services", token="narrower")  # the token's rules arrive before its views
    await asyncio.sleep(5)
    assert await host.resolve(WEB) == []
    await cluster.disconnect()
    await restart(host)
    assert await host.resolve(WEB) == []


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize(("loss", "expected"), [("permission", []), ("token", [NEW])])
async def test_remote_service_is_dropped_if_a_valid_token_may_no_longer_read_it(
    cluster: UnitCluster, start_cluster: StartCluster, loss: str, expected: list[str], is_running: bool
) -> None:
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = await start_cluster()
    gateway.remotes["dc2"].register("far", NEW)
    await cluster.enable_acls()
    await cluster.put_token("own", own_rules("web", "far"))
    await cluster.put_token("agent", own_rules())
    token_file = cluster.directory / "dns-token"
    token_file.touch(mode=0o600)
    token_file.write_text("own")
    host = await start(cluster, "agent", dns=DnsSettings(token_file=token_file))
    assert await host.resolve("far.service.dc2.consul") == [NEW]
    if not is_running:
        await host.stop()
    if loss == "token":
        await cluster.apply(AclDeleteToken(accessor_of("own")))
    else:
        await cluster.put_token("own", own_rules("web"))
    await (asyncio.sleep(40) if is_running else host.start())
    assert await host.resolve("far.service.dc2.consul") == expected
    await cluster.disconnect()
    await restart(host)
    assert await host.resolve("far.service.dc2.consul") == expected


async def test_file_stays_on_a_full_disk_while_permissions_are_unchanged(cluster: UnitCluster, disk: Disk) -> None:
    host = await start_restricted(cluster)
    disk.free = 0
    await restart(host)
    await cluster.put_token("unrelated", READ_ALL)
    await asyncio.sleep(10)
    await cluster.disconnect()
    await restart(host)
    assert (await host.resolve(WEB), await host.resolve("q.query.consul")) == ([OLD], [NEW])


async def test_restart_does_not_extend_the_day_after_a_token_was_deleted(cluster: UnitCluster) -> None:
    host = await start_restricted(cluster)
    await cluster.apply(AclDeleteToken(accessor_of("own")))
    await asyncio.sleep(2)
    await cluster.disconnect()
    await restart(host, "kill")
    assert await host.resolve(WEB) == [OLD]
    await host.stop()
    with pytest.MonkeyPatch.context() as patch:
        reboot(patch)
        step_wall_clock(patch, 86_400)
        await host.start()
        assert await rcode(host) == "SERVFAIL"


# --- the wait at startup ---


def slow_down(cluster: UnitCluster) -> None:
    cluster.network.usual = Conditions(min_delay=0.04, mean_delay=0.0)


async def test_first_answers_are_current_if_the_servers_are_healthy(cluster: UnitCluster) -> None:
    host = await start(cluster)
    assert await host.resolve("db.service.consul") == []
    await host.stop()
    cluster.register("web", NEW, "n1")
    cluster.register("db", NEW, "n1")
    slow_down(cluster)
    await host.start()
    assert list(await asyncio.gather(host.resolve(WEB), host.resolve("db.service.consul"))) == [[NEW], [NEW]]
    assert time.monotonic() - host.started_at < 1


async def test_first_answer_is_empty_for_a_restricted_token_if_the_service_is_gone(cluster: UnitCluster) -> None:
    await cluster.enable_acls()
    await cluster.put_token("own", {"node": {"h1": "write", "n1": "read"}, "service": {"web": "read"}})
    host = await start(cluster, "own")
    await host.stop()
    cluster.state.done(Deregister("n1"))
    slow_down(cluster)
    await host.start()
    assert await rcode(host) == "NXDOMAIN"


async def test_first_request_is_denied_if_acls_were_enabled_meanwhile(cluster: UnitCluster) -> None:
    host = await start(cluster)
    await host.stop()
    await cluster.enable_acls()
    slow_down(cluster)
    await host.start()
    assert (await host.http("PUT", "/v1/agent/service/register", {"Name": "new"})).status == 403


@pytest.mark.parametrize("max_wait_ms", [100, 1_000, 10_000])
@pytest.mark.parametrize("outage", ["refused", "silent"])
async def test_agent_waits_once_in_an_outage(cluster: UnitCluster, outage: str, max_wait_ms: int) -> None:
    host = await start(cluster, dns=DnsSettings(max_wait_ms=max_wait_ms))
    assert await host.resolve("n1.node.consul")
    await host.stop()
    if outage == "refused":
        await cluster.disconnect()
    else:
        cluster.partition(["h1"])
    await host.start()
    assert await host.resolve(WEB) == [OLD]
    assert await host.resolve("n1.node.consul")
    assert time.monotonic() - host.started_at < min(max_wait_ms / 1000, 1) + 0.1
