"""The agent's token and its heartbeats: what is said about them, and how often."""

from functools import partial
from pathlib import Path

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import BusyError, ConfigError, ConflictError, CoorddError, DeniedError, NoLeaderError, NotFoundError
from coordd.messages.client import AgentBeat
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import CheckSpec
from coordd.messages.query import TokenRules
from coordd.quotas import OverShareError
from coordd_agent.access import local_permissions
from coordd_agent.access.tokens import OwnToken, Tokens, read_token
from coordd_agent.catalog.heartbeats import Heartbeats
from coordd_agent.httpserver.rate_limit import MAX_BUCKETS, RateLimiter, other_host
from coordd_agent.services.registrations import NO_REGISTRATIONS, register
from coordd_agent.settings import AgentSettings, EtcdSettings
from tests.unit.agent.fakes import FakeCluster, eventually, running
from tests.unit.agent.test_host import SERVERS

OFF = TokenRules("", False, False, ())
ANONYMOUS = TokenRules("", True, False, ())
VALID = TokenRules("accessor", True, False, ())


async def test_each_state_is_said_once(caplog: pytest.LogCaptureFixture) -> None:
    cluster = FakeCluster()
    cluster.rules = OFF
    answers: list[str] = []
    permissions = OwnToken(cluster, lambda: answers.append(permissions.state))
    async with running(permissions.run()):
        await eventually(lambda: permissions.acl_enabled is False)
        assert not answers
        for rules, state in ((OFF, "anonymous"), (ANONYMOUS, "anonymous"), (VALID, "valid"), (VALID, "valid")):
            cluster.rules = rules
            before = len(answers)
            permissions.ask_again()
            await eventually(lambda before=before: len(answers) > before)
            assert answers[-1] == state
        assert permissions.trusted()
        assert permissions.default_policy == "deny"
        cluster.rules = TokenRules("accessor", True, False, (), "allow")
        permissions.ask_again()
        await eventually(lambda: permissions.default_policy == "allow")
        cluster.fault = lambda thing: DeniedError("no such token")
        permissions.ask_again()
        await eventually(lambda: permissions.state == "denied")
        assert not permissions.trusted()
    said = [record.message.split(":")[0] for record in caplog.records if record.levelname == "WARNING"]
    assert said == ["everything is allowed", "the agent has no token", "the agent's token is not valid"]


@pytest.mark.parametrize("first", [ANONYMOUS, OFF, VALID])
async def test_agent_started_without_a_token_trusts_the_permissions_it_receives(first: TokenRules) -> None:
    cluster = FakeCluster()
    cluster.rules = first
    permissions = OwnToken(cluster, lambda: None)
    async with running(permissions.run()):
        await eventually(lambda: permissions.state != "unknown")
        cluster.rules = ANONYMOUS
        permissions.ask_again()
        await eventually(lambda: permissions.state == "anonymous" and permissions.acl_enabled is True)
        # Else the token was lost, or access control was switched on: the agent goes on with what it knew.
        assert permissions.trusted() is (first is ANONYMOUS)


async def test_without_servers_nothing_is_concluded() -> None:
    cluster = FakeCluster()
    cluster.down()
    cluster.rules = VALID
    permissions = OwnToken(cluster, lambda: None)
    async with running(permissions.run()):
        permissions.ask_again()
        assert permissions.state == "unknown"
        cluster.up()
        await eventually(lambda: permissions.state == "valid")


def test_token_file(tmp_path: Path) -> None:
    file = tmp_path / "token"
    assert read_token(None) == ""
    file.write_text("  secret\n")
    assert read_token(file) == "secret"
    file.write_text("secret\r\n", encoding="utf-16")
    assert read_token(file) == "secret"
    file.write_text("s\u00e9cret")
    with pytest.raises(ConfigError, match="not a token"):
        read_token(file)
    file.write_text("two tokens")
    with pytest.raises(ConfigError, match="more than one token"):
        read_token(file)
    with pytest.raises(ConfigError, match="can't be read: No such file"):
        read_token(tmp_path / "none")


def test_a_token_that_others_may_read_is_warned_of(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "token"
    file.write_text("secret")
    file.chmod(0o600)
    assert read_token(file) == "secret"
    assert not caplog.messages
    file.chmod(0o644)
    assert read_token(file) == "secret"
    (message,) = caplog.messages
    assert "mode 0644" in message
    assert "secret" not in message


def beating(cluster: FakeCluster, told: list[str]) -> Heartbeats:
    notes = {f"on_{what}": partial(told.append, what) for what in ("unknown", "denied", "conflict")}
    return Heartbeats(AgentBeat("h1"), cluster, on_accepted=lambda at: None, **notes)


async def test_heartbeats(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    cluster = FakeCluster()
    told: list[str] = []
    heartbeats = beating(cluster, told)
    async with running(heartbeats.run()):
        # The server tells an interval of 100 ms.
        await eventually(lambda: sum(isinstance(one, AgentBeat) for one in cluster.asked) >= 4)
        assert heartbeats.accepted_at is not None
        cluster.fault = lambda thing: NotFoundError("no such node")
        await eventually(lambda: told.count("unknown") >= 2)
        cluster.fault = lambda thing: ConflictError("it belongs to another agent")
        await eventually(lambda: "conflict" in told)
        cluster.fault = lambda thing: DeniedError("node:write is needed")
        await eventually(lambda: "denied" in told)
        cluster.fault = lambda thing: NoLeaderError("none")
        cluster.up()
        await eventually(lambda: any("taken again" in record.message for record in caplog.records))
    assert told.count("denied") == 1
    assert sum("not taken" in record.message for record in caplog.records) == 1


@pytest.mark.parametrize("refusal", [NotFoundError("no such node"), ConflictError("it belongs to another agent")])
async def test_server_lagging_behind_a_registration_causes_no_warning(
    caplog: pytest.LogCaptureFixture, refusal: CoorddError
) -> None:
    cluster = FakeCluster()
    told: list[str] = []
    heartbeats = beating(cluster, told)

    def refuse_once(thing: object) -> CoorddError:
        cluster.up()
        return refusal

    async with running(heartbeats.run()):
        await eventually(lambda: heartbeats.accepted_at is not None)
        taken_at = heartbeats.accepted_at
        cluster.fault = refuse_once
        await eventually(lambda: cluster.fault is not refuse_once and heartbeats.accepted_at != taken_at)
    assert ("conflict" in told, caplog.messages) == (False, [])


async def test_a_heartbeat_follows_at_once_when_the_node_has_become_ours() -> None:
    """The first one came before the registration, and counted for nobody."""
    cluster = FakeCluster()
    refused: list[object] = []

    def refuse(thing: object) -> CoorddError:
        refused.append(thing)
        return NotFoundError("no such node")

    cluster.fault = refuse
    heartbeats = beating(cluster, [])
    async with running() as group:
        heartbeats.interval = 3600.0
        group.create_task(heartbeats.run())
        await eventually(lambda: bool(refused))
        cluster.up()
        heartbeats.heartbeat_now()
        await eventually(lambda: heartbeats.accepted_at is not None)


# --- which token the agent shows for what ---


def test_dns_has_the_agents_token_until_one_is_chosen_and_an_empty_one_means_the_default() -> None:
    tokens = Tokens(AgentSettings(address="10.0.0.1", servers=SERVERS))
    tokens.set("default", "for all")
    assert (tokens.dns, tokens.agent) == (None, "for all")
    tokens.set("dns", "own")
    assert tokens.dns == "own"
    tokens.set("dns", "")
    assert tokens.dns == "for all"


def test_certificate_users_have_their_tokens_in_a_directory(tmp_path: Path) -> None:
    (tmp_path / "kube-apiserver").write_text("secret\n")
    (tmp_path / "kube-apiserver").chmod(0o600)
    settings = AgentSettings(servers=SERVERS, etcd=EtcdSettings(users_dir=tmp_path))
    tokens = Tokens(settings)
    assert [tokens.of_certificate(name) for name in ("kube-apiserver", "../x", "")] == ["secret", "", ""]
    (tmp_path / "kube-apiserver").unlink()
    tokens.read()
    assert tokens.of_certificate("kube-apiserver") == ""
    assert [key for key, _ in settings.conflicts()] == ["etcd.users_dir"], "nobody would check the certificates"


def test_missing_directory_is_named_in_the_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"etcd\.users_dir .*/nowhere can't be read"):
        Tokens(AgentSettings(servers=SERVERS, etcd=EtcdSettings(users_dir=tmp_path / "nowhere")))


# --- what one token or host may take, and that management gets through ---


def test_a_bucket_empties_and_fills() -> None:
    now = 100.0
    rates = RateLimiter(10, lambda token: token == "root", lambda: now)
    assert [rates.allow("a", "") for _ in range(21)] == [True] * 20 + [False]
    assert all(rates.allow("root", "10.0.0.1") for _ in range(100))
    assert rates.allow("b", "")
    now += 0.15
    assert [rates.allow("a", "") for _ in range(2)] == [True, False]


def test_a_host_can_not_go_round_it_with_ever_new_tokens() -> None:
    rates = RateLimiter(10, lambda token: False, lambda: 0.0)
    assert [rates.allow(f"t{n}", "10.0.0.1") for n in range(21)] == [True] * 20 + [False]
    assert rates.allow("t1", "10.0.0.2")
    assert len([rates.allow(f"u{n}", "") for n in range(2 * MAX_BUCKETS)]) > len(rates._buckets) == MAX_BUCKETS


def test_local_host_is_not_confused_with_another() -> None:
    assert [other_host(one) for one in ("127.0.0.1", "::1", "10.0.0.1")] == ["", "", "10.0.0.1"]


def test_one_token_cannot_exhaust_the_quota_of_local_services_and_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_permissions, "MAX_SERVICES", 16)
    monkeypatch.setattr(local_permissions, "MAX_CHECKS", 32)
    known = NO_REGISTRATIONS
    web, db = (
        Authorizer([parse_rules(f'{{"service": {{"{name}": "write"}}}}')], False, True, "deny")
        for name in ("web", "db")
    )

    def add(authorizer: Authorizer, name: str, id: str, checks: int = 0) -> None:
        nonlocal known
        service = ServiceDefinition(id, name)
        specs = [CheckSpec(id=f"{id}-{number}", ttl_ms=60_000) for number in range(checks)]
        local_permissions.require_registration(authorizer, known, "here", service, {one.id for one in specs})
        known = register(known, service, specs)

    for number in range(12):
        add(web, "web", f"web-{number}", 1)
    with pytest.raises(OverShareError, match="too many services"):
        add(web, "web", "web-12")
    add(web, "web", "web-11", 14)  # it is there already
    with pytest.raises(OverShareError, match="too many checks"):
        add(web, "web", "web-10", 2)
    for number in range(3):
        add(db, "db", f"db-{number}", 1)
    with pytest.raises(BusyError, match="for management"):
        add(db, "db", "db-3")
    add(ALLOW_ALL, "db", "db-3")
