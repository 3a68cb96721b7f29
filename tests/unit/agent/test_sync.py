"""Anti-entropy: the difference is closed by few commands, whatever the catalog says, and retried when refused."""

import asyncio
import contextlib
import os
import random
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from coordd.client.request_types import ClientRequest
from coordd.errors import ConflictError, DeniedError, InvalidError
from coordd.messages import levels
from coordd.messages.client import Written
from coordd.messages.command import (
    AgentRun,
    CheckDefinition,
    CheckDetails,
    CheckStatus,
    Deregister,
    LaterFields,
    Register,
    ServiceDefinition,
    command_decoder,
)
from coordd.messages.local import CheckSpec
from coordd.messages.query import NodeCatalog, NodeInfo
from coordd.services.check_kinds import CONFLICT_CHECK, NODE_CHECK, REFUSED_CHECK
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
from tests.unit.agent.fakes import FakeCluster, eventually, put_service, running

NODE = LocalNode("h1", "10.0.0.1", "id-1")
WEB = ServiceDefinition("web", "web", port=80)


def registered(*services: ServiceDefinition) -> Registry:
    registry = Registry()
    for service in services:
        put_service(registry, service, [CheckSpec(tcp="h:1")])
    return registry


def test_a_new_node_comes_in_one_command_with_its_services_and_checks() -> None:
    registry = registered(WEB)
    [command] = difference(NODE, registry, CatalogCopy(None, {}, {}))
    assert (command.node, command.address, command.node_id) == ("h1", "10.0.0.1", "id-1")
    assert [one.id for one in command.services] == ["web"]
    assert [one.id for one in command.checks] == ["service:web"]


def test_nothing_to_do_costs_nothing() -> None:
    registry = registered(WEB)
    copy = CatalogCopy(None, {}, {})
    for command in difference(NODE, registry, copy):
        apply_command(copy, command)
    assert difference(NODE, registry, copy) == []


def test_critical_service_in_the_catalog_is_not_shown_as_healthy() -> None:
    """It is not withdrawn because the output of its check can't be written."""

    def catalog(status: CheckStatus) -> CatalogCopy:
        return CatalogCopy(NODE, {"web": WEB}, {"c": CheckDefinition("c", "", status, service_id="web")})

    fails = Register("h1", "", checks=(CheckDefinition("c", "", "critical", output="still refused", service_id="web"),))
    assert [misleading_service(fails, catalog(status)) for status in ("passing", "warning", "critical")] == [
        "web",
        "web",
        "",
    ]
    assert misleading_service(fails, CatalogCopy(NODE, {"web": WEB}, {})) == "web"


def test_later_fields_go_with_their_service_and_are_compared() -> None:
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
    told = {one.id: one.values for one in command.later_fields}
    assert told == {"web": {"region": "eu", "zone": "a"}, "db": {"zone": "b"}}


def test_a_nodes_later_fields_are_compared_too() -> None:
    node, copy = msgspec.structs.replace(NODE, later={"zone": "a"}), CatalogCopy(None, {}, {})
    for command in difference(node, registered(WEB), copy):
        apply_command(copy, command)
    assert copy.node == node
    [command] = difference(NODE, registered(WEB), copy)
    assert (command.skip_node_update, command.later_fields) == (False, ())


def test_new_output_alone_can_wait_but_a_status_takes_it_along() -> None:
    registry = registered(WEB)
    copy = CatalogCopy(
        NODE, {"web": WEB}, {"service:web": catalog_check("service:web", registry.checks["service:web"])}
    )
    registry.report("service:web", "critical", "refused")
    [first] = difference(NODE, registry, copy, throttled={"service:web"})  # until now nobody could see why
    apply_command(copy, first)
    registry.report("service:web", "critical", "another text")
    assert difference(NODE, registry, copy, throttled={"service:web"}) == []
    assert len(difference(NODE, registry, copy)) == 1
    registry.report("service:web", "passing", "fine")
    [command] = difference(NODE, registry, copy, throttled={"service:web"})
    assert (command.checks[0].status, command.checks[0].output, command.skip_node_update) == ("passing", "fine", True)


def test_the_catalogs_own_tags_stay_if_allowed() -> None:
    ours = ServiceDefinition("web", "web", tags=("a",), enable_tag_override=True)
    theirs = ServiceDefinition("web", "web", tags=("b",), enable_tag_override=True)
    registry = Registry()
    put_service(registry, ours, [])
    assert difference(NODE, registry, CatalogCopy(NODE, {"web": theirs}, {})) == []


def test_the_leaders_own_check_is_left_alone() -> None:
    fake = FakeCluster()
    asyncio.run(fake.write(Register("h1", "10.0.0.1", "id-1", checks=(CheckDefinition("serfHealth", "", "passing"),))))
    assert difference(NODE, Registry(), catalog_copy(fake.entry())) == []


def test_random_catalogs_become_equal() -> None:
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
        services = {one.id: one for one in (some_service() for _ in range(rng.randrange(6)))}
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
        assert copy.services == {key: one.definition for key, one in registry.services.items()}, f"seed {seed}"
        assert copy.checks == {k: catalog_check(k, state) for k, state in registry.checks.items()}, f"seed {seed}"
        assert copy.node == NODE, f"seed {seed}"
        assert difference(NODE, registry, copy) == [], f"seed {seed}"


def test_many_services_come_in_bounded_commands() -> None:
    registry = registered(*(ServiceDefinition(f"s{n}", "s") for n in range(200)))
    commands = difference(NODE, registry, CatalogCopy(NODE, {}, {}))
    assert all(isinstance(c, Register) and len(c.services) + len(c.checks) <= 64 for c in commands)
    assert len(commands) == 7


def test_apart_keeps_a_service_with_its_checks() -> None:
    registry = registered(WEB, ServiceDefinition("db", "db"))
    [command] = difference(NODE, registry, CatalogCopy(NODE, {}, {}))
    pieces = split_command(command)
    assert [([s.id for s in p.services], [c.id for c in p.checks]) for p in pieces if isinstance(p, Register)] == [
        (["db"], ["service:db"]),
        (["web"], ["service:web"]),
    ]
    assert split_command(Deregister("h1", service_id="x")) == [Deregister("h1", service_id="x")]


# --- the task ---------------------------------------------------------------------------------------------------------


def a_syncer(cluster: FakeCluster, registry: Registry, **settings: float) -> AntiEntropy:
    syncer = AntiEntropy(NODE, registry, cluster, SyncSettings(**settings), AgentRun("run1"))
    registry._on_change = lambda ids: syncer.changed()
    return syncer


@contextlib.asynccontextmanager
async def syncing(cluster: FakeCluster, registry: Registry, **settings: float) -> AsyncIterator[AntiEntropy]:
    syncer = a_syncer(cluster, registry, **settings)
    async with running(syncer.run()):
        yield syncer


async def test_changes_are_pushed_and_folded() -> None:
    cluster, registry = FakeCluster(), Registry()
    async with syncing(cluster, registry) as syncer:
        put_service(registry, WEB, [CheckSpec(tcp="h:1")])
        pushed = await syncer.push(60)
        assert (pushed.index, pushed.problem) == (2, "")  # the claim came first
        assert cluster.services == {"web": WEB}
        written = len(cluster.commands)
        for number in range(50):
            registry.report("service:web", "passing" if number % 2 else "critical", "")
        await syncer.push(60)
        assert len(cluster.commands) <= written + 2
        assert cluster.checks["service:web"].status == "passing"
        assert cluster.reads == 1
        assert syncer.unsynced == 0


async def test_awaited_change_is_not_delayed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.catalog.anti_entropy.DEBOUNCE_S", 60.0)
    cluster, registry = FakeCluster(), Registry()
    async with syncing(cluster, registry) as syncer:
        await eventually(lambda: syncer.synced_at is not None)
        put_service(registry, WEB, [])
        await asyncio.sleep(0)
        assert (await syncer.push(60)).problem == ""
        assert "web" in cluster.services


async def test_without_servers_it_says_so_and_comes_back() -> None:
    cluster, registry = FakeCluster(), Registry()
    cluster.down()
    async with syncing(cluster, registry) as syncer:
        put_service(registry, WEB, [])
        pushed = await syncer.push(60)
        assert pushed.index == 0
        assert pushed.problem == "no server can be reached"
        assert syncer.unsynced == -1
        cluster.up()
        await eventually(lambda: syncer.problem == "" and "web" in cluster.services)


async def test_agent_without_saved_results_resumes_from_the_catalog() -> None:
    """Else each new container of an agent would take its host's services out of DNS until their checks have run."""
    cluster, before, now = FakeCluster(), registered(WEB), registered(WEB)
    put_service(before, ServiceDefinition("job", "job"), [CheckSpec(ttl_ms=1000)])
    put_service(now, ServiceDefinition("job", "job"), [CheckSpec(ttl_ms=1000)])
    for key in before.checks:
        before.report(key, "passing", "fine")
    for command in difference(NODE, before, CatalogCopy(None, {}, {})):
        await cluster.write(command)
    async with syncing(cluster, now) as syncer:
        await eventually(lambda: syncer.synced_at is not None)
        shown = catalog_copy(cluster.entry()).checks
        assert (shown["service:web"].status, shown["service:job"].status) == ("passing", "critical")
        now.report("service:web", "critical", "refused")
        syncer.changed()
        await eventually(lambda: catalog_copy(cluster.entry()).checks["service:web"].status == "critical")


async def test_external_changes_are_repaired() -> None:
    cluster, registry = FakeCluster(), registered(WEB)
    async with syncing(cluster, registry, interval_s=0.05):
        await eventually(lambda: "web" in cluster.services)
        cluster.services = {"stranger": ServiceDefinition("stranger", "stranger")}
        await eventually(lambda: set(cluster.services) == {"web"})


async def test_waiter_gets_more_time_once_there_is_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """An agent that has just started has none yet."""
    monkeypatch.setattr("coordd_agent.catalog.anti_entropy._DISCONNECTED_TIMEOUT_S", 0.01)
    cluster, registry = FakeCluster(), registered(WEB)
    connected, cluster.connected = cluster.connected, frozenset()
    syncer = a_syncer(cluster, registry)
    async with running() as group:
        pushing = group.create_task(syncer.push(60))
        await asyncio.sleep(0)
        cluster.connected = connected
        await asyncio.sleep(0.05)
        group.create_task(syncer.run())
        assert (await pushing).problem == ""


async def test_externally_changed_tags_stay_until_the_service_is_registered_again() -> None:
    tagged = ServiceDefinition("pg", "pg", tags=("replica",), enable_tag_override=True)
    cluster, registry = FakeCluster(), registered(tagged)
    async with syncing(cluster, registry, interval_s=0.05) as syncer:
        await eventually(lambda: "pg" in cluster.services)
        cluster.services = {"pg": msgspec.structs.replace(tagged, tags=("theirs",))}
        reads = cluster.reads
        await eventually(lambda: cluster.reads > reads + 2)
        assert cluster.services["pg"].tags == ("theirs",)
        put_service(registry, msgspec.structs.replace(tagged, tags=("primary",)), [])
        await syncer.push(60)
        assert cluster.services["pg"].tags == ("primary",)


async def test_one_denied_service_does_not_hold_up_the_others(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd_agent.catalog.diff.MIN_BACKOFF_S", 0.01)
    cluster, registry = FakeCluster(), registered(WEB, ServiceDefinition("secret", "secret"))
    attempts: list[object] = []

    def deny(thing: object) -> DeniedError | None:
        named = isinstance(thing, Register) and any(one.id == "secret" for one in thing.services)
        attempts.extend([thing] if named else [])
        return DeniedError("service:write on secret is denied") if named else None

    cluster.fault = deny
    async with syncing(cluster, registry) as syncer:
        assert (await syncer.push(60)).problem == "service:write on secret is denied"
        assert set(cluster.services) == {"web"}
        assert syncer.denied
        assert (await syncer.push(60, "web")).problem == ""
        assert (await syncer.push(60, "secret")).problem == "service:write on secret is denied"
        await eventually(lambda: len(attempts) >= 5)
        assert cluster.reads == 1
        assert sum("not up to date" in record.message for record in caplog.records) == 1
        cluster.fault = lambda thing: None
        syncer.request_full_sync()
        await eventually(lambda: set(cluster.services) == {"web", "secret"})
        assert not syncer.denied


@pytest.mark.parametrize("patience", [0.0, 60.0])
async def test_an_agent_that_replaces_another_says_nothing_at_first(
    patience: float, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The former one counts as alive for some seconds after its end."""
    monkeypatch.setattr("coordd_agent.catalog.anti_entropy._CONFLICT_GRACE_S", patience)
    monkeypatch.setattr("coordd_agent.catalog.diff.MIN_BACKOFF_S", 0.01)
    cluster, registry = FakeCluster(), registered(WEB)
    cluster.node = NodeInfo("h1", "10.0.0.9", "another", {}, {}, 1, 1)
    tried: list[object] = []

    def refuse(thing: object) -> ConflictError | None:
        is_claim = isinstance(thing, Register) and thing.run is not None
        tried.extend([thing] if is_claim else [])
        return ConflictError("node h1 belongs to the agent at 10.0.0.9, which lives") if is_claim else None

    cluster.fault = refuse
    async with syncing(cluster, registry) as syncer:
        await eventually(lambda: len(tried) >= 3)
        assert "belongs to the agent" in syncer.problem
        assert (CONFLICT_CHECK in cluster.checks) == ("belongs to the agent" in caplog.text) == (patience == 0.0)


@pytest.mark.parametrize("event", ["dies", "maintenance", "moves", "warns"])
async def test_a_service_that_no_token_may_change_does_not_mislead_others(
    event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The program's own token has ended, and that of the agent is for the node alone."""
    monkeypatch.setattr("coordd_agent.catalog.diff.MIN_BACKOFF_S", 0.01)
    cluster, registry = FakeCluster(), Registry()
    put_service(registry, WEB, [CheckSpec(tcp="h:1")])
    registry.report("service:web", "passing", "")
    async with syncing(cluster, registry) as syncer:
        assert (await syncer.push(60)).problem == ""

        def deny(thing: object) -> DeniedError | None:
            of_service = isinstance(thing, Register) and (thing.services or any(c.service_id for c in thing.checks))
            return DeniedError("service:write on web is denied") if of_service else None

        cluster.fault = deny
        match event:
            case "dies":
                registry.report("service:web", "critical", "refused")
            case "maintenance":
                registry.adopt(set_maintenance(registry.registered, "web", ""))
            case "moves":
                put_service(registry, msgspec.structs.replace(WEB, port=81), [CheckSpec(tcp="h:1")])
            case _:
                registry.report("service:web", "warning", "slow")
        assert "denied" in (await syncer.push(60)).problem
        assert "web" in cluster.services, "it may be well in a moment"
        await eventually(lambda: REFUSED_CHECK in cluster.checks)
        assert "denied" in syncer.refusal_of("web"), "`services list --local` names it"
        if event == "warns":
            await asyncio.sleep(0.2)
        await eventually(lambda: ("web" in cluster.services) == (event == "warns"))
        assert "web" not in cluster.checks[REFUSED_CHECK].output
        cluster.fault = lambda thing: None
        syncer.request_full_sync()
        await eventually(lambda: "web" in cluster.services and REFUSED_CHECK not in cluster.checks)


@pytest.mark.parametrize("supported", [1, 2, 3])
async def test_servers_of_an_earlier_level_take_what_they_know(supported: int) -> None:
    """Agents may be upgraded before the servers."""

    def unreadable(thing: object) -> InvalidError | None:
        later = isinstance(thing, Register) and levels.level_of(thing) > supported
        return InvalidError("unreadable command: Expected `array` of at most length 12, got 13") if later else None

    cluster, registry = FakeCluster(), Registry()
    cluster.fault = unreadable
    registry.adopt(register(registry.registered, WEB, later={"region": "r"}))
    async with syncing(cluster, registry) as syncer:
        assert (await syncer.push(60)).problem == ""
        assert cluster.services == {"web": WEB}
        assert all(isinstance(one, Register) and (one.run is not None) == (supported > 1) for one in cluster.commands)


async def test_reads_that_fail_are_tried_again() -> None:
    cluster, registry = FakeCluster(), registered(WEB)
    failures = iter([DeniedError("no"), None])
    cluster.fault = lambda thing: next(failures, None) if isinstance(thing, NodeCatalog) else None
    async with syncing(cluster, registry):
        await eventually(lambda: "web" in cluster.services)


def test_catalog_gets_the_deregistration_timeout_of_a_critical_service() -> None:
    """Its leader must know that when this agent is gone."""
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


async def test_a_node_that_is_unknown_is_claimed_again_though_nothing_differs() -> None:
    cluster, registry = FakeCluster(), registered(WEB)
    async with syncing(cluster, registry) as syncer:
        await eventually(lambda: "web" in cluster.services)
        written = len(cluster.commands)
        syncer.request_full_sync()
        await syncer.push(60)
        assert len(cluster.commands) == written
        syncer.node_unknown()
        await eventually(lambda: len(cluster.commands) > written)
    (command,) = cluster.commands[written:]
    assert (command.services, command.run) == ((), AgentRun("run1"))


async def test_cached_catalog_entry_may_be_invalidated_at_any_moment() -> None:
    """As by reloads close together: they ended the agent."""
    cluster, registry = FakeCluster(), registered(WEB, ServiceDefinition("db", "db"))
    syncer = a_syncer(cluster, registry)
    doubts = 0

    def doubt(thing: object) -> None:
        nonlocal doubts
        if doubts < 20:
            doubts += 1
            syncer.request_full_sync()

    cluster.fault = doubt
    async with running(syncer.run()):
        await eventually(lambda: doubts == 20 and set(cluster.services) == {"web", "db"} and not syncer.problem)
        assert cluster.reads > 1, "what was read before the doubt was believed"


async def test_at_its_end_the_host_is_in_maintenance_until_the_next_run() -> None:
    cluster, registry = FakeCluster(), registered(WEB)
    for _ in range(2):
        async with syncing(cluster, registry) as syncer:
            await eventually(lambda: set(cluster.checks) == {NODE_CHECK, "service:web"})
            await syncer.shut_down()
        assert cluster.checks["_node_maintenance"].status == "critical"


@pytest.mark.parametrize("why", ["left", "empty", "down", "unclaimed", "maintenance"])
async def test_shutdown_writes_nothing_needless_or_forbidden(why: str) -> None:
    cluster, registry = FakeCluster(), registered(*[WEB] * (why != "empty"))
    if why == "maintenance":
        registry.adopt(set_maintenance(registry.registered, "", "a new disk"))
    syncer = a_syncer(cluster, registry)
    async with running() as group:
        if why != "unclaimed":
            group.create_task(syncer.run())
            await eventually(lambda: syncer.synced_at is not None)
        if why == "left":
            syncer.stop()
        if why == "down":
            cluster.down()
        written = len(cluster.commands)
        await syncer.shut_down()
        assert len(cluster.commands) == written


class _OwnersCluster(FakeCluster):
    """Lets services in with their owner's token alone."""

    def __init__(self) -> None:
        super().__init__()
        self.fault = lambda thing: (
            DeniedError("no")
            if isinstance(thing, Register) and (thing.services or any(check.service_id for check in thing.checks))
            else None
        )

    async def ask(self, ask: ClientRequest[Any]) -> Any:
        fault, self.fault = self.fault, lambda thing: None
        try:
            return ask.result(Written(await self.write(command_decoder.decode(ask.body.command))))
        finally:
            self.fault = fault


async def test_what_is_registered_with_its_owners_token_is_counted_and_spares_outputs() -> None:
    cluster, registry = _OwnersCluster(), Registry()
    registry.adopt(register(registry.registered, WEB, [CheckSpec(tcp="h:1")], token="owner"))
    syncer = AntiEntropy(NODE, registry, cluster, SyncSettings(), AgentRun("run1"))
    async with running(syncer.run()):
        pushed = await syncer.push(10, "web")
        assert (pushed.problem, pushed.index) == ("", cluster._index)
        registry.report("service:web", "critical", "first")
        syncer.changed()
        await syncer.push(10)
        written = len(cluster.commands)
        registry.report("service:web", "critical", "second")
        syncer.changed()
        await syncer.push(10)
        assert len(cluster.commands) == written


# --- what the catalog refuses is left alone for pauses that grow, unless it was changed ---


ITEM: Item = ("service", "web")
ERROR = DeniedError("no")


def test_backoff_grows_up_to_a_limit() -> None:
    refusals, now, pauses = Refusals(), 0.0, []
    for _ in range(10):
        refusals.add(ITEM, "definition", ERROR, now)
        pauses.append(refusals.next_attempt - now)
        assert refusals.begin_round(lambda item: "definition", now) == {ITEM}
        now = refusals.next_attempt
        assert refusals.begin_round(lambda item: "definition", now) == frozenset()
    assert pauses[:3] == [MIN_BACKOFF_S, MIN_BACKOFF_S * 2, MIN_BACKOFF_S * 4]
    assert pauses[-1] == MAX_BACKOFF_S


def test_a_changed_definition_is_tried_at_once() -> None:
    refusals = Refusals()
    refusals.add(ITEM, "old", ERROR, 0.0)
    assert refusals.begin_round(lambda item: "new", 0.1) == frozenset()
    assert not refusals.errors


def test_what_is_tried_again_counts_as_refused_until_there_is_an_answer() -> None:
    refusals = Refusals()
    refusals.add(ITEM, "definition", ERROR, 0.0)
    assert refusals.begin_round(lambda item: "definition", MIN_BACKOFF_S) == frozenset()
    assert refusals.error_of(ITEM) is ERROR
    refusals.end_round()
    assert refusals.error_of(ITEM) is None
