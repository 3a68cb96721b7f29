"""Services follow containers. The engines' replies are those that tests/compat/engines has recorded."""

import asyncio
import logging
from pathlib import Path

import msgspec
import pytest

from coordd import limits
from coordd.errors import DiskFullError
from coordd.messages.check import CheckSpec
from coordd.messages.command import ServiceDefinition
from coordd_agent.containers import api, inventory
from coordd_agent.containers.engine import LIST_INTERVAL_S
from coordd_agent.services.registrar import CriticalServices
from coordd_agent.services.registrations import add_check, register, remove_service, set_maintenance
from coordd_agent.services.services_files import read_files
from tests.compat.engines import scenario
from tests.compat.engines.hosts import ENGINES, HOST_ADDRESS
from tests.compat.engines.replay import Replay, State, state_of, states_after
from tests.unit.agent.containers.harness import Disk, Follower

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]
each_engine = pytest.mark.parametrize("name", ENGINES)
AFTER_A_LISTING_S = LIST_INTERVAL_S + 2


def web(engine: Replay, number: int, **labels: str) -> State:
    """Return a running container `c<number>` with the service web, and with these further labels."""
    given = {f"coordd.{key.replace('__', '.')}": text for key, text in {"name": "web", **labels}.items()}
    return state_of(engine.recording, "two start", "web1").cloned(number, given)


def with_containers(count: int, name: str = "docker") -> Replay:
    engine = Replay(name)
    engine.settle(web(engine, number) for number in range(count))
    return engine


def messages(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@each_engine
def test_recording_is_that_of_the_scenario(name: str) -> None:
    recorded = [
        (step.title, {key: len(found) for key, found in step.answers.items()}) for step in Replay(name).recording.steps
    ]
    planned = [
        (step.title, {key: len(found) for key, found in instances.items()})
        for step, instances in scenario.steps_of(name)
    ]
    assert recorded == planned, "record again: python -m tests.compat.engines --record"


@each_engine
async def test_events_alone_give_the_right_answers_within_two_seconds(
    name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("coordd_agent.containers.engine.LIST_INTERVAL_S", 1e6)
    monkeypatch.setattr("coordd_agent.containers.engine._MAX_LIST_INTERVAL_S", 1e6)
    engine = Replay(name)
    async with Follower().following(engine) as agent:
        for step in engine.recording.steps:
            await engine.play(step)
            if step.title == "restart of the engine":  # the events of its start were missed
                await asyncio.sleep(0.5)
                engine.close_streams()
            await asyncio.sleep(2)
            assert agent.answers() == step.answers, step.title
    assert engine.requests[api.LIVE_CONTAINERS] == 2
    assert [line for line in messages(caplog) if "is not registered" not in line] == []


@each_engine
async def test_listings_alone_give_the_right_answers(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the turns of `RECHECKED`, a list shows every change but a restart of a network's owner."""
    engine = Replay(name)
    async with Follower().following(engine) as agent:
        for step in engine.recording.steps:
            monkeypatch.setattr(inventory, "RECHECKED", 10 if "restart" in step.title else 0)
            engine.settle(states_after(step))
            await asyncio.sleep(AFTER_A_LISTING_S)
            assert agent.answers() == step.answers, step.title


@each_engine
async def test_unchanged_container_agrees_with_its_row_in_the_list(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inventory, "RECHECKED", 0)
    for step in (engine := Replay(name)).recording.steps:
        engine.settle(states_after(step))
        async with Follower().following(engine):
            before = engine.inspections
            await asyncio.sleep(AFTER_A_LISTING_S)
            assert engine.inspections == before, step.title


@each_engine
async def test_event_costs_no_list_of_networks(name: str) -> None:
    """Podman's default network is `podman` in an inspection, and `bridge` in the list of networks."""
    engine = with_containers(20, name)
    async with Follower().following(engine):
        assert engine.requests[api.NETWORKS] <= 2
        engine.requests.clear()
        engine.put(state := web(engine, 20))
        await asyncio.sleep(3)
        assert engine.requests == {f"/containers/{state.id}/json": 1}


async def test_event_costs_one_inspection_among_a_thousand_containers() -> None:
    engine = with_containers(1000)
    async with Follower().following(engine, settle_s=3) as agent:
        assert len(agent.containers) == 1000
        engine.requests.clear()
        engine.remove(key := web(engine, 500).id)
        await asyncio.sleep(3)
        assert len(agent.containers) == 999
        assert engine.requests == {f"/containers/{key}/json": 1}
        engine.requests.clear()
        await asyncio.sleep(LIST_INTERVAL_S)
        assert engine.inspections == inventory.RECHECKED


async def test_event_that_precedes_its_change_is_followed_up() -> None:
    engine = Replay("podman")
    engine.put(healthy := state_of(engine.recording, "healthy, with a check label", "db1"))
    async with Follower().following(engine) as agent:
        engine.announce(healthy.id, "health_status")
        await asyncio.sleep(0.5)
        engine.put(state_of(engine.recording, "unhealthy", "db1"), event=False)
        await asyncio.sleep(1)
        assert agent.answers() == {}


async def test_change_that_no_list_shows_is_found_in_turn() -> None:
    engine = with_containers(25)
    async with Follower().following(engine) as agent:
        for number in range(25):
            engine.put(web(engine, number, name="db"), event=False)
        await asyncio.sleep(3 * AFTER_A_LISTING_S)
        assert list(agent.answers()) == ["db"]


async def test_stuck_inspection_delays_no_other_container(caplog: pytest.LogCaptureFixture) -> None:
    engine, stuck = with_containers(2), f"{0:064x}"
    async with Follower().following(engine) as agent:
        engine.delay_s = lambda path: 1e6 if stuck in path else 0.001
        for _ in range(20):
            engine.announce(stuck)
        engine.remove(web(engine, 1).id)
        await asyncio.sleep(1)
        assert agent.containers == {"c0"}
        await asyncio.sleep(60)
        assert agent.containers == {"c0"}
        engine.remove(stuck)  # now the list is the only evidence
        await asyncio.sleep(3 * AFTER_A_LISTING_S)
        assert agent.containers == set()
    assert messages(caplog) == ["container 000000000000 can't be inspected: no response; its services stay as they are"]


async def test_event_overtakes_the_inspections_after_a_start() -> None:
    engine = with_containers(200)
    async with Follower().following(engine) as first:
        pass
    engine.delay_s = lambda path: 0.001 if "?" in path else 0.4
    async with Follower(first.disk).following(engine, settle_s=2) as agent:
        assert len(agent.containers) == 200
        engine.remove(web(engine, 199).id)
        await asyncio.sleep(1)
        assert len(agent.containers) == 199


async def test_slow_list_delays_no_event_and_is_requested_less_often() -> None:
    engine = with_containers(2)
    async with Follower().following(engine) as agent:
        engine.delay_s = lambda path: 30 if path == api.LIVE_CONTAINERS else 0.001
        await asyncio.sleep(AFTER_A_LISTING_S)
        engine.remove(web(engine, 1).id)
        await asyncio.sleep(1)
        assert agent.containers == {"c0"}
        await asyncio.sleep(120)
        assert agent.containers == {"c0"}
        assert engine.requests[api.LIVE_CONTAINERS] == 2


async def test_registrations_survive_an_outage_and_a_restart(caplog: pytest.LogCaptureFixture) -> None:
    engine = with_containers(2)
    async with Follower().following(engine) as first:
        await first.registrar.change(lambda known: set_maintenance(known, "container:c0:8080", "draining"))
        engine.is_up = False
        engine.close_streams()
        await asyncio.sleep(100)
        assert first.containers == {"c0", "c1"}
    assert messages(caplog) == [
        "containers can't be followed at /run/engine.sock: connection refused; their registrations are kept"
    ]
    async with Follower(first.disk).following(engine, settle_s=100) as agent:
        assert agent.containers == {"c0", "c1"}
        engine.settle([web(engine, 0), web(engine, 2)])
        engine.is_up, engine.delay_s = True, lambda path: 1.0
        await asyncio.sleep(30)
        assert agent.containers == {"c0", "c2"}
        assert agent.registry.registered.maintenance == {"container:c0:8080": "draining"}
    async with Follower(first.disk, socket="").following(engine) as disabled:
        assert disabled.containers == set()


@each_engine
async def test_containers_leave_when_the_engine_stops_them_after_closing_its_socket(name: str) -> None:
    engine = with_containers(3, name)
    async with Follower().following(engine) as agent:
        engine.is_up = False
        for number, action in ((0, "die"), (1, "die"), (1, "start"), (2, "rename")):
            engine.announce(web(engine, number).id, action)
        engine.close_streams()
        await asyncio.sleep(2)
        assert "c0" not in agent.containers
        assert "c2" in agent.containers
        engine.is_up = True
        engine.remove(web(engine, 0).id)
        await asyncio.sleep(AFTER_A_LISTING_S)
        assert agent.containers == {"c1", "c2"}


async def test_guest_stays_registered_until_its_owner_has_been_inspected() -> None:
    engine = Replay("docker")
    owner, guest = (state_of(engine.recording, "another container's network", name) for name in ("vpn", "guest1"))
    engine.settle([owner, guest])
    async with Follower().following(engine) as first:
        pass
    engine.delay_s = lambda path: 5 if owner.id in path else 0.001
    async with Follower(first.disk).following(engine) as agent:
        assert agent.containers == {"guest1"}


@pytest.mark.parametrize(
    ("path", "status", "body", "problem"),
    [
        ("/", 403, b"", "HTTP status 403"),
        ("/containers/json", 200, b"[{", "truncated"),
        ("/containers/json", 200, b"{}", "Expected `array`"),
        ("/containers/json", 200, b"[" * 100_000, ""),
        ("/containers/json", 200, b'[{"Id": "../x"}]', "Expected `str` matching"),
        ("/containers/0", 500, b"", "HTTP status 500"),
        ("/containers/0", 200, b"", "truncated"),
        ("/containers/0", 200, b'{"Id": "0"}', "missing required field"),
        ("/networks", 200, b'[{"Name": "a"}]', "missing required field"),
    ],
    ids=range(9),
)
async def test_invalid_response_changes_nothing_and_is_logged_once(
    caplog: pytest.LogCaptureFixture, path: str, status: int, body: bytes, problem: str
) -> None:
    engine = with_containers(3)
    async with Follower().following(engine) as agent:
        engine.overrides[path] = status, body
        await asyncio.sleep(5 * AFTER_A_LISTING_S)
        assert len(agent.containers) == 3
        engine.overrides.clear()
        engine.put(web(engine, 3))
        await asyncio.sleep(1)
        assert len(agent.containers) == 4
    (message,) = messages(caplog)
    assert problem in message


@pytest.mark.parametrize("event", [b"{", b"{}", b"\xff", b"x" * (limits.CONTAINER_INSPECTION.size + 1)], ids=range(4))
async def test_unreadable_event_causes_a_listing(event: bytes) -> None:
    engine = with_containers(1)
    async with Follower().following(engine) as agent:
        engine.containers.clear()
        engine.send(event)
        await asyncio.sleep(2)
        assert agent.containers == set()


async def test_label_named_container_does_not_hide_an_event() -> None:
    """An event's attributes contain the container's labels."""
    engine = with_containers(1)
    async with Follower().following(engine) as agent:
        key, state = engine.containers.popitem()
        engine.lagging_rows = [state.row]
        actor = {"ID": key, "Attributes": {"container": "web server"}}
        engine.send(msgspec.json.encode({"Type": "container", "Action": "die", "Actor": actor}))
        await asyncio.sleep(2)
        assert engine.requests[api.LIVE_CONTAINERS] == 1
        assert agent.containers == set()


async def test_plain_name_of_a_container_with_several_exposed_ports_still_resolves_on_podman_4() -> None:
    engine = Replay("podman")
    engine.put(state := state_of(engine.recording, "only exposed, and only on loopback", "exposed"))
    state.inspection["Config"]["ExposedPorts"]["7071/tcp"] = {}
    state.inspection["NetworkSettings"]["Ports"]["7071/tcp"] = None
    async with Follower().following(engine) as agent:
        assert set(agent.answers()) == {"web", "web-7070", "web-7071"}


async def test_proxy_may_deny_networks_and_images(caplog: pytest.LogCaptureFixture) -> None:
    engine = with_containers(1, "podman")
    engine.put(state_of(engine.recording, "no network, and the host's network", "local1"))
    engine.overrides = {"/networks": (403, b""), "/images": (403, b"")}
    async with Follower().following(engine, settle_s=60) as agent:
        assert agent.containers == {"c0", "local1"}
    assert messages(caplog) == ["/run/engine.sock denies the list of networks, so internal ones count as any other"]


@pytest.mark.parametrize("name", ["podman", "podman5"])
async def test_port_is_not_published_on_macvlan(name: str) -> None:
    """Podman reports the binding, but nothing answers at the host's address."""
    engine = Replay(name)
    engine.put(state := state_of(engine.recording, "published", "api3"))
    networks = [network | {"Driver": "macvlan"} for network in engine.recording.steps[0].networks]
    engine.overrides[api.NETWORKS] = 200, msgspec.json.encode(networks)
    async with Follower().following(engine) as agent:
        assert agent.answers() == {
            "api": [(state.inspection["NetworkSettings"]["Networks"]["net1"]["IPAddress"], 8080)]
        }
        engine.overrides.clear()
        await asyncio.sleep(AFTER_A_LISTING_S)
        assert [address for address, _ in agent.answers()["api"]] == [HOST_ADDRESS]


async def test_container_whose_name_is_taken_is_inspected() -> None:
    engine = with_containers(1)
    async with Follower().following(engine) as agent:
        renamed, successor = web(engine, 0), web(engine, 1)
        renamed.inspection["Name"], successor.inspection["Name"] = "/old", "/c0"
        engine.put(renamed, event=False)
        engine.put(successor)
        await asyncio.sleep(1)
        assert agent.containers == {"old", "c0"}


async def test_restarted_container_stays_if_its_inspection_fails() -> None:
    engine = with_containers(1)
    async with Follower().following(engine) as agent:
        engine.overrides["/containers/0"] = 500, b""
        for action in ("die", "start"):
            engine.announce(web(engine, 0).id, action)
        await asyncio.sleep(2)
        assert agent.containers == {"c0"}


async def test_check_label_that_is_gone_after_a_restart_leaves_no_check() -> None:
    engine = Replay("docker")
    engine.put(web(engine, 0, check__ttl="5s"))
    async with Follower().following(engine) as first:
        assert first.registry.checks
    engine.put(web(engine, 0))
    async with Follower(first.disk).following(engine) as agent:
        assert (agent.containers, agent.registry.checks) == ({"c0"}, {})


async def test_other_containers_do_not_postpone_the_removal_of_a_critical_service() -> None:
    engine = Replay("docker")
    engine.put(web(engine, 0, check__ttl="5s", check__deregister_critical_service_after="1m"))
    async with Follower().following(engine) as agent:
        critical = CriticalServices(agent.registry, agent.registrar)
        critical.changed((), now=0)
        engine.put(web(engine, 1))
        await asyncio.sleep(1)
        critical.changed((), now=50)
        assert list(critical.due(now=60)) == ["container:c0:8080"]


async def test_removed_service_returns_with_the_next_listing() -> None:
    async with Follower().following(with_containers(1)) as agent:
        await agent.registrar.change(lambda known: remove_service(known, "container:c0:8080"))
        await asyncio.sleep(AFTER_A_LISTING_S)
        assert agent.containers == {"c0"}


async def test_health_changes_keep_maintenance_and_checks_from_requests() -> None:
    engine, key = Replay("docker"), "container:db1:8080"
    engine.put(state_of(engine.recording, "recovered", "db1"))
    async with Follower().following(engine) as agent:
        await agent.registrar.change(lambda known: add_check(known, CheckSpec(id="mine", name="m", ttl_ms=9000), key))
        await agent.registrar.change(lambda known: set_maintenance(known, key, "draining"))
        before = agent.registry.registered
        for title in ("unhealthy", "recovered"):
            engine.put(state_of(engine.recording, title, "db1"))
            await asyncio.sleep(AFTER_A_LISTING_S)
        assert agent.registry.registered == before


async def test_check_that_version_0_3_left_behind_is_removed() -> None:
    engine, key = Replay("docker"), "container:db1:8080"
    engine.put(state_of(engine.recording, "unhealthy", "db1"))
    async with Follower().following(engine) as first:
        saved = msgspec.json.decode(first.disk.registrations or b"")
    del saved["services"][0]["container_checks"]
    old = msgspec.json.encode(saved).replace(b":healthcheck", b":2")
    engine.put(state_of(engine.recording, "recovered", "db1"))
    async with Follower(Disk(old)).following(engine) as agent:
        assert list(agent.registry.checks) == [f"service:{key}"]


async def test_full_disk_leaves_no_wrong_answer() -> None:
    engine = with_containers(2)
    engine.put(state_of(engine.recording, "recovered", "db1"))
    engine.put(state_of(engine.recording, "on a network", "api1"))
    async with Follower().following(engine) as agent:
        agent.disk.error = DiskFullError("full")
        engine.put(state_of(engine.recording, "unhealthy", "db1"))
        engine.put(state_of(engine.recording, "moved", "api1"))
        engine.put(web(engine, 2))
        engine.remove(web(engine, 1).id)
        await asyncio.sleep(2)
        assert agent.containers == {"c0"}
        agent.disk.error = None
        await asyncio.sleep(AFTER_A_LISTING_S)
        assert agent.containers == {"c0", "c2", "db1", "api1"}


async def test_container_cannot_replace_another_service(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "db.toml").write_text('[[services]]\nname = "db"\nid = "container:c0:8080"\n')
    engine = Replay("docker")
    async with Follower(files=read_files(tmp_path)).following(engine) as agent:
        await agent.registrar.change(lambda known: register(known, ServiceDefinition("container:c1:8080", "mine")))
        for number in range(3):
            engine.put(web(engine, number))
        await asyncio.sleep(1)
        assert set(agent.answers()) == {"db", "mine", "web"}
        engine.containers.clear()
        await asyncio.sleep(AFTER_A_LISTING_S)
        assert set(agent.answers()) == {"db", "mine"}
    assert sorted(messages(caplog)) == [
        f"container c0 is not registered: service container:c0:8080 is registered by {tmp_path}/db.toml already",
        "container c1 is not registered: service container:c1:8080 is registered by a program already",
    ]


async def test_invalid_container_is_logged_once_and_blocks_no_other(caplog: pytest.LogCaptureFixture) -> None:
    engine = Replay("docker")
    engine.settle(
        [web(engine, 0, weight_passing="0"), web(engine, 1, check__disk="/"), web(engine, 2, check__tcp="true")]
    )
    async with Follower().following(engine, settle_s=60) as agent:
        assert agent.containers == {"c2"}
        # Its scripts count as from a request and not from a file, since the author of an image controls its labels.
        assert [check.file for check in agent.registry.registered.checks.values()] == [""]
    assert sorted(line.partition(" = ")[0] for line in messages(caplog)) == [
        "container c0 is not registered: weight_passing",
        "container c1 is not registered: a check with disk reveals details of this host",
    ]


async def test_environment_is_ignored_by_default_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    engine = Replay("docker")
    engine.put(state_of(engine.recording, "named by an environment variable", "env1"))
    async with Follower(environment=False).following(engine, settle_s=60) as agent:
        assert agent.containers == set()
    (message,) = messages(caplog)
    assert "container env1 sets the environment variable SERVICE_NAME, which is ignored" in message


@pytest.mark.parametrize(
    ("label", "text", "is_doubtful"),
    [
        ("coordd.ignore", "False", True),
        ("SERVICE_IGNORE", "", True),
        ("coordd.8080.ignore", "0", True),
        ("SERVICE_IGNORE", "1", False),
    ],
)
async def test_ignore_hides_with_any_value_and_a_false_one_is_logged_once(
    label: str, text: str, is_doubtful: bool, caplog: pytest.LogCaptureFixture
) -> None:
    engine = Replay("docker")
    engine.put(web(engine, 0).cloned(0, {"coordd.name": "web", label: text}))
    async with Follower().following(engine, settle_s=60) as agent:
        assert agent.containers == set()
    expected = f"container c0 has the label {label}={text!r}, which hides its service with any value"
    assert [line.partition(":")[0] for line in messages(caplog)] == [expected] * is_doubtful


async def test_ignored_variables_do_not_flood_the_log(caplog: pytest.LogCaptureFixture) -> None:
    engine = Replay("docker")
    state = state_of(engine.recording, "named by an environment variable", "env1")
    async with Follower(environment=False).following(engine):
        for number in (0, 0, 0, *range(30)):  # a restart loop, and then short jobs
            engine.put(clone := state.cloned(number))
            await asyncio.sleep(0.1)
            engine.remove(clone.id)
            await asyncio.sleep(0.1)
    assert [line.split()[1] for line in messages(caplog)] == [f"c{number}" for number in range(20)]


async def test_limit_keeps_the_oldest_containers(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(inventory, "MAX_CONTAINERS", 2)
    engine = with_containers(4)
    for number, state in enumerate(engine.containers.values()):
        state.inspection["Created"] = f"2026-01-0{9 - number}T00:00:00Z"
    async with Follower().following(engine) as agent:
        assert agent.containers == {"c2", "c3"}
    assert "container c1 is not registered: there are 2 containers with labels already" in caplog.text


async def test_memory_for_containers_is_bounded(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(inventory, "MAX_BYTES", 5000)
    engine = with_containers(1)
    async with Follower().following(engine, settle_s=30 * LIST_INTERVAL_S) as agent:
        assert messages(caplog) == []
        engine.put(web(engine, 1, tags="x" * 5000))
        await asyncio.sleep(5)
        assert agent.containers == {"c0"}
    assert "the descriptions of all containers exceed 5000 bytes" in caplog.text
