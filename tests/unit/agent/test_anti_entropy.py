"""Anti-entropy reconciles any catalog with few commands, and retries rejected ones."""

import asyncio
import os
import random
from unittest import mock

import msgspec
import pytest

from coordd.errors import DeniedError
from coordd.messages.client import HeartbeatAck, Progress, Read, ReplyBody, Request
from coordd.messages.command import (
    AgentRun,
    CheckDefinition,
    CheckDetails,
    CheckStatus,
    Deregister,
    LaterFields,
    NodeStatus,
    Register,
    ServiceDefinition,
    SetNodeStatus,
)
from coordd.messages.local import CheckSpec
from coordd.messages.node_check import CONFLICT_CHECK, REFUSED_CHECK
from coordd.messages.query import NodeCatalog
from coordd.services.check_kinds import NODE_CHECK
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.catalog.diff import (
    MAX_BACKOFF_S,
    MIN_BACKOFF_S,
    CatalogCopy,
    Item,
    LocalNode,
    Refusals,
    apply_command,
    catalog_copy,
    difference,
    misleading_service,
    split_command,
)
from coordd_agent.services.registrations import register, set_maintenance
from coordd_agent.services.registry import Registry, catalog_check
from coordd_agent.settings import SyncSettings
from tests.correctness.sim.agents.cluster import accessor_of
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import Forward, query_of
from tests.unit.agent.support.registry import NODE, WEB, new_anti_entropy, put_service, registered, syncing
from tests.unit.agent.support.tasks import running

pytestmark = pytest.mark.slow


def test_new_node_is_registered_with_its_services_in_one_command() -> None:
    registry = registered(WEB)
    [command] = difference(NODE, registry, CatalogCopy(None, {}, {}))
    assert (command.node, command.address, command.node_id) == ("h1", "10.0.0.1", "id-1")
    assert [item.id for item in command.services] == ["web"]
    assert [item.id for item in command.checks] == ["service:web"]


def test_synced_catalog_needs_no_command() -> None:
    registry = registered(WEB)
    copy = CatalogCopy(None, {}, {})
    for command in difference(NODE, registry, copy):
        apply_command(copy, command)
    assert difference(NODE, registry, copy) == []


def test_already_critical_service_is_not_misleading() -> None:
    """If an update of a check is refused, its service is withdrawn only if the catalog would wrongly show it as
    healthy."""

    def catalog(status: CheckStatus) -> CatalogCopy:
        return CatalogCopy(NODE, {"web": WEB}, {"c": CheckDefinition("c", "", status, service_id="web")})

    fails = Register("h1", "", checks=(CheckDefinition("c", "", "critical", output="still refused", service_id="web"),))
    assert [misleading_service(fails, catalog(status)) for status in ("passing", "warning", "critical")] == [
        "web",
        "web",
        "",
    ]
    assert misleading_service(fails, CatalogCopy(NODE, {"web": WEB}, {})) == "web"


def test_extension_fields_of_a_service_are_synced() -> None:
    registry = Registry()
    registry.adopt(register(registry.registered, WEB, later={"new": "a"}))
    copy = CatalogCopy(None, {}, {})
    [command] = difference(NODE, registry, copy)
    assert command.later_fields == (LaterFields("service", "web", {"new": "a"}),)
    apply_command(copy, command)
    assert difference(NODE, registry, copy) == []
    registry.adopt(register(registry.registered, WEB))
    [command] = difference(NODE, registry, copy)
    assert (command.services, command.later_fields) == ((WEB,), ())
    apply_command(copy, command)
    assert difference(NODE, registry, copy) == []


def test_services_inherit_the_locality_of_their_host_by_default() -> None:
    registry = Registry(inherited={"region": "eu", "zone": "a"})
    registry.adopt(register(register(registry.registered, WEB), ServiceDefinition("db", "db"), later={"zone": "b"}))
    [command] = difference(NODE, registry, CatalogCopy(None, {}, {}))
    values = {fields.id: fields.values for fields in command.later_fields}
    assert values == {"web": {"region": "eu", "zone": "a"}, "db": {"zone": "b"}}


def test_extension_fields_of_a_node_are_synced() -> None:
    node, copy = msgspec.structs.replace(NODE, later={"zone": "a"}), CatalogCopy(None, {}, {})
    for command in difference(node, registered(WEB), copy):
        apply_command(copy, command)
    assert copy.node == node
    [command] = difference(NODE, registered(WEB), copy)
    assert (command.skip_node_update, command.later_fields) == (False, ())


def test_output_change_is_throttled_unless_the_status_changes() -> None:
    registry = registered(WEB)
    copy = CatalogCopy(
        NODE, {"web": WEB}, {"service:web": catalog_check("service:web", registry.checks["service:web"])}
    )
    registry.report("service:web", "critical", "refused")
    [first] = difference(NODE, registry, copy, throttled={"service:web"})  # the first output is never throttled
    apply_command(copy, first)
    registry.report("service:web", "critical", "another text")
    assert difference(NODE, registry, copy, throttled={"service:web"}) == []
    assert len(difference(NODE, registry, copy)) == 1
    registry.report("service:web", "passing", "fine")
    [command] = difference(NODE, registry, copy, throttled={"service:web"})
    assert (command.checks[0].status, command.checks[0].output, command.skip_node_update) == ("passing", "fine", True)


def test_catalog_tags_win_with_enable_tag_override() -> None:
    ours = ServiceDefinition("web", "web", tags=("a",), enable_tag_override=True)
    theirs = ServiceDefinition("web", "web", tags=("b",), enable_tag_override=True)
    registry = Registry()
    put_service(registry, ours, [])
    assert difference(NODE, registry, CatalogCopy(NODE, {"web": theirs}, {})) == []


async def test_node_check_is_left_to_the_leader(cluster: UnitCluster) -> None:
    cluster.state.done(Register("h1", "10.0.0.1", "id-1", checks=(CheckDefinition("serfHealth", "", "passing"),)))
    assert difference(NODE, Registry(), catalog_copy(cluster.entry("h1"))) == []


def test_random_catalogs_converge() -> None:
    seed = int.from_bytes(os.urandom(4), "big")
    rng = random.Random(seed)
    statuses: list[CheckStatus] = ["passing", "warning", "critical"]

    def some_service() -> ServiceDefinition:
        key = f"s{rng.randrange(8)}"
        return ServiceDefinition(key, key, port=rng.randrange(3))

    for _ in range(200):
        registry = Registry()
        for _ in range(rng.randrange(90) if rng.random() < 0.1 else rng.randrange(6)):
            service = some_service()
            put_service(registry, service, [CheckSpec(tcp="h:1")] * rng.randrange(3))
        services = {item.id: item for item in (some_service() for _ in range(rng.randrange(6)))}
        checks = {
            key: CheckDefinition(key, "", rng.choice(statuses), service_id=owner)
            for key, owner in (
                (f"service:s{rng.randrange(8)}", rng.choice(["", *services])) for _ in range(rng.randrange(4))
            )
        }
        copy = CatalogCopy(rng.choice([None, NODE, LocalNode("h1", "other")]), services, checks)
        commands = difference(NODE, registry, copy)
        for command in commands:
            apply_command(copy, command)
        assert copy.services == {key: item.definition for key, item in registry.services.items()}, f"seed {seed}"
        assert copy.checks == {k: catalog_check(k, state) for k, state in registry.checks.items()}, f"seed {seed}"
        assert copy.node == NODE, f"seed {seed}"
        assert difference(NODE, registry, copy) == [], f"seed {seed}"


def test_many_services_come_in_bounded_commands() -> None:
    registry = registered(*(ServiceDefinition(f"s{n}", "s") for n in range(200)))
    commands = difference(NODE, registry, CatalogCopy(NODE, {}, {}))
    assert all(isinstance(c, Register) and len(c.services) + len(c.checks) <= 64 for c in commands)
    assert len(commands) == 7


def test_split_keeps_a_service_with_its_checks() -> None:
    registry = registered(WEB, ServiceDefinition("db", "db"))
    [command] = difference(NODE, registry, CatalogCopy(NODE, {}, {}))
    pieces = split_command(command)
    assert [([s.id for s in p.services], [c.id for c in p.checks]) for p in pieces if isinstance(p, Register)] == [
        (["db"], ["service:db"]),
        (["web"], ["service:web"]),
    ]
    assert split_command(Deregister("h1", service_id="x")) == [Deregister("h1", service_id="x")]


# --- the task ---------------------------------------------------------------------------------------------------------


def services_in(cluster: UnitCluster) -> dict[str, ServiceDefinition]:
    entry = cluster.entry(NODE.name)
    return {info.service.id: info.service for info in entry.services} if entry else {}


def checks_in(cluster: UnitCluster) -> dict[str, CheckDefinition]:
    entry = cluster.entry(NODE.name)
    return {info.check.id: info.check for info in entry.checks} if entry else {}


def catalog_reads(cluster: UnitCluster) -> int:
    return cluster.proxy.queries.count(NodeCatalog(NODE.name))


async def authorize_agent(cluster: UnitCluster, **policies: str) -> None:
    """Let the agent write its node and read all services. `policies` are further ones, by service."""
    if not cluster.token:
        await cluster.enable_acls()
    await cluster.put_token(
        "agent", {"node": {NODE.name: "write"}, "service_prefix": {"": "read"}, "service": policies}
    )
    cluster.agent_client.token = "agent"


async def test_changes_are_pushed_in_batches(cluster: UnitCluster) -> None:
    registry = Registry()
    before = cluster.state.index
    async with syncing(cluster, registry) as anti_entropy:
        put_service(registry, WEB, [CheckSpec(tcp="h:1")])
        pushed = await anti_entropy.push(60)
        assert (pushed.index, pushed.problem) == (before + 2, "")  # the claim came first
        assert services_in(cluster) == {"web": WEB}
        written = len(cluster.proxy.commands)
        for number in range(50):
            registry.report("service:web", "passing" if number % 2 else "critical", "")
        await anti_entropy.push(60)
        assert len(cluster.proxy.commands) <= written + 2
        assert checks_in(cluster)["service:web"].status == "passing"
        assert catalog_reads(cluster) == 1
        assert anti_entropy.unsynced == 0


async def test_awaited_change_is_not_delayed(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.catalog.anti_entropy.DEBOUNCE_S", 60.0)
    registry = Registry()
    async with syncing(cluster, registry) as anti_entropy:
        await eventually(lambda: anti_entropy.synced_at is not None)
        put_service(registry, WEB, [])
        await asyncio.sleep(0)
        assert (await anti_entropy.push(60)).problem == ""
        assert "web" in services_in(cluster)


async def test_outage_is_reported_and_repaired(cluster: UnitCluster) -> None:
    registry = Registry()
    await cluster.disconnect()
    async with syncing(cluster, registry) as anti_entropy:
        put_service(registry, WEB, [])
        pushed = await anti_entropy.push(60)
        assert pushed.index == 0
        assert pushed.problem == "the agent has not reached a server yet"
        await eventually(lambda: "no server could be reached" in anti_entropy.problem)
        assert anti_entropy.unsynced == -1
        await cluster.reconnect()
        await eventually(lambda: anti_entropy.problem == "" and "web" in services_in(cluster))


async def test_agent_without_saved_results_resumes_from_the_catalog(cluster: UnitCluster) -> None:
    """Otherwise each new container of an agent would remove its host's services from DNS until their checks have run."""
    before, now = registered(WEB), registered(WEB)
    put_service(before, ServiceDefinition("job", "job"), [CheckSpec(ttl_ms=1000)])
    put_service(now, ServiceDefinition("job", "job"), [CheckSpec(ttl_ms=1000)])
    for key in before.checks:
        before.report(key, "passing", "fine")
    for command in difference(NODE, before, CatalogCopy(None, {}, {})):
        cluster.state.done(command)
    async with syncing(cluster, now) as anti_entropy:
        await eventually(lambda: anti_entropy.synced_at is not None)
        shown = checks_in(cluster)
        assert (shown["service:web"].status, shown["service:job"].status) == ("passing", "critical")
        now.report("service:web", "critical", "refused")
        anti_entropy.changed()
        await eventually(lambda: checks_in(cluster)["service:web"].status == "critical")


async def test_external_changes_are_repaired(cluster: UnitCluster) -> None:
    registry = registered(WEB)
    async with syncing(cluster, registry, interval_s=0.05):
        await eventually(lambda: "web" in services_in(cluster))
        cluster.state.done(Deregister(NODE.name, service_id="web"))
        cluster.state.done(
            Register(NODE.name, "", services=(ServiceDefinition("other", "other"),), skip_node_update=True)
        )
        await eventually(lambda: set(services_in(cluster)) == {"web"})


async def test_waiter_gets_more_time_once_there_is_a_connection(cluster: UnitCluster) -> None:
    """An agent that has just started has no connection yet."""
    registry = registered(WEB)
    await cluster.disconnect()
    anti_entropy = new_anti_entropy(cluster, registry)
    async with running() as group:
        pushing = group.create_task(anti_entropy.push(60))
        await asyncio.sleep(0)
        await cluster.reconnect()
        await asyncio.sleep(5)
        group.create_task(anti_entropy.run())
        assert (await pushing).problem == ""


async def test_externally_changed_tags_stay_until_the_service_is_registered_again(cluster: UnitCluster) -> None:
    tagged = ServiceDefinition("pg", "pg", tags=("replica",), enable_tag_override=True)
    registry = registered(tagged)
    async with syncing(cluster, registry, interval_s=0.05) as anti_entropy:
        await eventually(lambda: "pg" in services_in(cluster))
        retagged = msgspec.structs.replace(tagged, tags=("theirs",))
        cluster.state.done(Register(NODE.name, "", services=(retagged,), skip_node_update=True))
        reads = catalog_reads(cluster)
        await eventually(lambda: catalog_reads(cluster) > reads + 2)
        assert services_in(cluster)["pg"].tags == ("theirs",)
        put_service(registry, msgspec.structs.replace(tagged, tags=("primary",)), [])
        await anti_entropy.push(60)
        assert services_in(cluster)["pg"].tags == ("primary",)


async def test_denied_service_does_not_block_the_others(
    cluster: UnitCluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd_agent.catalog.diff.MIN_BACKOFF_S", 0.01)
    registry = registered(WEB, ServiceDefinition("secret", "secret"))
    await authorize_agent(cluster, web="write")

    def attempts() -> int:
        registrations = (command for command in cluster.proxy.commands if isinstance(command, Register))
        return sum(service.id == "secret" for command in registrations for service in command.services)

    denial = f"permission denied: token with AccessorID '{accessor_of('agent')}' lacks permission 'service:write' on \"secret\""
    async with syncing(cluster, registry) as anti_entropy:
        assert (await anti_entropy.push(60)).problem == denial
        assert set(services_in(cluster)) == {"web"}
        assert anti_entropy.denied
        assert (await anti_entropy.push(60, "web")).problem == ""
        assert (await anti_entropy.push(60, "secret")).problem == denial
        await eventually(lambda: attempts() >= 5)
        assert catalog_reads(cluster) == 1
        assert sum("not up to date" in record.message for record in caplog.records) == 1
        await authorize_agent(cluster, web="write", secret="write")
        anti_entropy.request_full_sync()
        await eventually(lambda: set(services_in(cluster)) == {"web", "secret"})
        assert not anti_entropy.denied


@pytest.mark.parametrize("grace_s", [0.0, 60.0])
async def test_node_conflict_is_reported_only_after_a_grace_period(
    cluster: UnitCluster, grace_s: float, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replaced agent counts as alive for a few seconds after it has exited."""
    monkeypatch.setattr("coordd_agent.catalog.anti_entropy._CONFLICT_GRACE_S", grace_s)
    cluster.state.done(Register("h1", "10.0.0.9", "another", run=AgentRun("run0")))
    cluster.state.done(SetNodeStatus(cluster.state.term, (NodeStatus("h1", "passing"),)))
    async with syncing(cluster, registered(WEB)) as anti_entropy:
        await eventually(lambda: sum(command.run is not None for command in cluster.proxy.commands) >= 3)
        assert "belongs to the agent" in anti_entropy.problem
        assert (CONFLICT_CHECK in checks_in(cluster)) == ("belongs to the agent" in caplog.text) == (grace_s == 0.0)


@pytest.mark.parametrize("event", ["dies", "maintenance", "moves", "warns"])
async def test_service_that_no_token_may_update_is_withdrawn_if_misleading(
    cluster: UnitCluster, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The service's own token is revoked, and the agent's token may write only the node."""
    monkeypatch.setattr("coordd_agent.catalog.diff.MIN_BACKOFF_S", 0.01)
    registry = Registry()
    put_service(registry, WEB, [CheckSpec(tcp="h:1")])
    registry.report("service:web", "passing", "")
    async with syncing(cluster, registry) as anti_entropy:
        assert (await anti_entropy.push(60)).problem == ""
        await authorize_agent(cluster)
        match event:
            case "dies":
                registry.report("service:web", "critical", "refused")
            case "maintenance":
                registry.adopt(set_maintenance(registry.registered, "web", ""))
            case "moves":
                put_service(registry, msgspec.structs.replace(WEB, port=81), [CheckSpec(tcp="h:1")])
            case _:
                registry.report("service:web", "warning", "slow")
        assert "denied" in (await anti_entropy.push(60)).problem
        assert "web" in services_in(cluster), "the denial may be temporary"
        await eventually(lambda: REFUSED_CHECK in checks_in(cluster))
        with mock.patch.object(Registry, "catalog_checks", None):  # too slow for each TTL update
            assert "denied" in anti_entropy.refusal_of("web"), "`services list --local` names it"
        if event == "warns":
            await asyncio.sleep(0.2)
        await eventually(lambda: ("web" in services_in(cluster)) == (event == "warns"))
        assert "web" not in checks_in(cluster)[REFUSED_CHECK].output
        await authorize_agent(cluster, web="write")
        anti_entropy.request_full_sync()
        await eventually(lambda: "web" in services_in(cluster) and REFUSED_CHECK not in checks_in(cluster))


async def test_failed_reads_are_retried(cluster: UnitCluster) -> None:
    registry = registered(WEB)
    failures = iter([DeniedError("no"), None])
    cluster.proxy.on_request = lambda request: next(failures, None) if query_of(request) else None
    async with syncing(cluster, registry):
        await eventually(lambda: "web" in services_in(cluster))


def test_catalog_gets_the_deregistration_timeout_of_a_critical_service() -> None:
    """The leader needs the timeout to deregister the service once the agent is gone."""
    registry = Registry()
    spec = CheckSpec(tcp="h:1", deregister_critical_service_after_ms=90_000)
    put_service(registry, WEB, [spec, CheckSpec(tcp="h:2")])
    copy = CatalogCopy(NODE, {}, {})
    [command] = difference(NODE, registry, copy)
    assert command.check_details == (CheckDetails("service:web", '{"DeregisterCriticalServiceAfter":"1m30s"}'),)
    apply_command(copy, command)
    assert difference(NODE, registry, copy) == []
    put_service(registry, WEB, [CheckSpec(tcp="h:1"), CheckSpec(tcp="h:2")])
    [command] = difference(NODE, registry, copy)
    assert (len(command.checks), command.check_details) == (1, ())
    apply_command(copy, command)
    assert difference(NODE, registry, copy) == []


async def test_unknown_node_is_claimed_again_even_if_nothing_differs(cluster: UnitCluster) -> None:
    registry = registered(WEB)
    async with syncing(cluster, registry) as anti_entropy:
        await eventually(lambda: "web" in services_in(cluster))
        written = len(cluster.proxy.commands)
        anti_entropy.request_full_sync()
        await anti_entropy.push(60)
        assert len(cluster.proxy.commands) == written
        anti_entropy.node_unknown()
        await eventually(lambda: len(cluster.proxy.commands) > written)
    (command,) = cluster.proxy.commands[written:]
    assert (command.services, command.run) == ((), AgentRun("run1"))


async def test_cached_catalog_entry_may_be_invalidated_at_any_moment(cluster: UnitCluster) -> None:
    """Reloads in quick succession invalidate the cached entry while a sync is using it."""
    registry = registered(WEB, ServiceDefinition("db", "db"))
    anti_entropy = new_anti_entropy(cluster, registry)
    invalidations = 0

    def invalidate(request: Request) -> None:
        nonlocal invalidations
        if invalidations < 20:
            invalidations += 1
            anti_entropy.request_full_sync()

    cluster.proxy.on_request = invalidate
    async with running(anti_entropy.run()):
        await eventually(
            lambda: invalidations == 20 and set(services_in(cluster)) == {"web", "db"} and not anti_entropy.problem
        )
        assert catalog_reads(cluster) > 1, "an entry that was read before the invalidation was kept"


async def test_restore_that_is_reported_during_a_read_causes_another_read(cluster: UnitCluster) -> None:
    async def read_then_restore(read: Read, forward: Forward) -> ReplyBody:
        cluster.proxy.intercept(Read, None)
        reply = await forward(read)
        await cluster.apply(Deregister(NODE.name, service_id="web"))
        anti_entropy.heartbeat_accepted(HeartbeatAck(1000, restored_at=cluster.state.index))
        return reply

    async with syncing(cluster, registered(WEB), interval_s=3600.0) as anti_entropy:
        await anti_entropy.push(60)
        cluster.proxy.intercept(Read, read_then_restore)
        anti_entropy.request_full_sync()
        await eventually(lambda: catalog_reads(cluster) == 3 and "web" in services_in(cluster))


async def test_each_restore_and_each_new_cluster_cause_one_full_sync(cluster: UnitCluster) -> None:
    """A server that lags reports 0, and a recovery changes only the cluster's id."""
    async with syncing(cluster, registered(WEB)) as anti_entropy:
        await anti_entropy.push(60)
        for restored_at, reads in [(0, 1), (7, 2), (7, 2), (0, 2), (7, 2), (9, 3)]:
            progress = Progress(cluster.agent_client.cluster_id, 0)
            anti_entropy.heartbeat_accepted(HeartbeatAck(1000, progress=progress, restored_at=restored_at))
            await asyncio.sleep(1.0)
            assert catalog_reads(cluster) == reads
        anti_entropy.heartbeat_accepted(HeartbeatAck(1000, progress=Progress("recovered", 0), restored_at=9))
        await eventually(lambda: catalog_reads(cluster) == 4, timeout_s=1.0)


async def test_large_fleet_spreads_its_full_syncs_after_a_restore(cluster: UnitCluster) -> None:
    delays = []
    async with syncing(cluster, registered(WEB), interval_s=3600.0) as anti_entropy:
        await anti_entropy.push(60)
        for restore in range(1, 13):
            began = cluster.loop.time()
            anti_entropy.heartbeat_accepted(HeartbeatAck(5000, agents=10_000, restored_at=restore))
            await eventually(lambda restore=restore: catalog_reads(cluster) > restore, interval_s=0.1)
            delays.append(cluster.loop.time() - began)
    assert min(delays) + 5.0 < max(delays) < 20.2


async def test_shutdown_puts_the_host_in_maintenance_until_the_next_run(cluster: UnitCluster) -> None:
    registry = registered(WEB)
    for _ in range(2):
        async with syncing(cluster, registry) as anti_entropy:
            await eventually(lambda: set(checks_in(cluster)) == {NODE_CHECK, "service:web"})
            await anti_entropy.shut_down()
        assert checks_in(cluster)["_node_maintenance"].status == "critical"


@pytest.mark.parametrize("why", ["left", "empty", "down", "unclaimed", "maintenance"])
async def test_shutdown_writes_nothing_needless_or_forbidden(cluster: UnitCluster, why: str) -> None:
    registry = registered(*[WEB] * (why != "empty"))
    if why == "maintenance":
        registry.adopt(set_maintenance(registry.registered, "", "a new disk"))
    anti_entropy = new_anti_entropy(cluster, registry)
    async with running() as group:
        if why != "unclaimed":
            group.create_task(anti_entropy.run())
            await eventually(lambda: anti_entropy.synced_at is not None)
        if why == "left":
            anti_entropy.stop()
        if why == "down":
            await cluster.disconnect()
        written = len(cluster.proxy.commands)
        await anti_entropy.shut_down()
        assert len(cluster.proxy.commands) == written


async def test_write_with_a_service_token_sets_the_index_and_throttles_outputs(cluster: UnitCluster) -> None:
    registry = Registry()
    await authorize_agent(cluster)
    await cluster.put_token("owner", {"node": {NODE.name: "read"}, "service": {"web": "write"}})
    registry.adopt(register(registry.registered, WEB, [CheckSpec(tcp="h:1")], token="owner"))
    anti_entropy = AntiEntropy(NODE, registry, cluster.agent_client, SyncSettings(), AgentRun("run1"))
    async with running(anti_entropy.run()):
        pushed = await anti_entropy.push(10, "web")
        assert (pushed.problem, pushed.index) == ("", cluster.state.index)
        registry.report("service:web", "critical", "first")
        anti_entropy.changed()
        await anti_entropy.push(10)
        written = len(cluster.proxy.commands)
        registry.report("service:web", "critical", "second")
        anti_entropy.changed()
        await anti_entropy.push(10)
        assert len(cluster.proxy.commands) == written


# --- backoff for refused items ---


ITEM: Item = ("service", "web")
ERROR = DeniedError("no")


def test_backoff_grows_up_to_a_limit() -> None:
    refusals, now, delays = Refusals(), 0.0, []
    for _ in range(10):
        refusals.add(ITEM, "definition", ERROR, now)
        delays.append(refusals.next_attempt - now)
        assert refusals.begin_round(lambda item: "definition", now) == {ITEM}
        now = refusals.next_attempt
        assert refusals.begin_round(lambda item: "definition", now) == frozenset()
    assert delays[:3] == [MIN_BACKOFF_S, MIN_BACKOFF_S * 2, MIN_BACKOFF_S * 4]
    assert delays[-1] == MAX_BACKOFF_S


def test_changed_definition_is_tried_at_once() -> None:
    refusals = Refusals()
    refusals.add(ITEM, "old", ERROR, 0.0)
    assert refusals.begin_round(lambda item: "new", 0.1) == frozenset()
    assert not refusals.errors


def test_retried_item_keeps_its_error_until_the_round_ends() -> None:
    refusals = Refusals()
    refusals.add(ITEM, "definition", ERROR, 0.0)
    assert refusals.begin_round(lambda item: "definition", MIN_BACKOFF_S) == frozenset()
    assert refusals.error_of(ITEM) is ERROR
    refusals.end_round()
    assert refusals.error_of(ITEM) is None
