"""The agent's tokens and heartbeats, their log messages, and rate limits."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.access.rules import parse_rules
from coordd.errors import BusyError, ConfigError, ConflictError, NotFoundError, RequestError, StorageError
from coordd.messages.acl import AclConfigure
from coordd.messages.client import AgentBeat, Request
from coordd.messages.command import AclDeleteToken, AgentRun, Deregister, Register, ServiceDefinition
from coordd.messages.local import CheckSpec
from coordd.quotas import OverShareError
from coordd_agent.access import local_permissions
from coordd_agent.access.tokens import OwnToken, Tokens, read_token
from coordd_agent.catalog.heartbeats import Heartbeats
from coordd_agent.httpserver.rate_limit import MAX_BUCKETS, RateLimiter, other_host
from coordd_agent.services.registrations import NO_REGISTRATIONS, register
from coordd_agent.settings import AgentSettings, DnsSettings, EtcdSettings, HttpSettings
from tests.correctness.sim.agents.cluster import accessor_of
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.settings import SERVERS
from tests.unit.agent.support.tasks import running


async def test_each_token_state_is_logged_once(cluster: UnitCluster, caplog: pytest.LogCaptureFixture) -> None:
    answers: list[str] = []
    permissions = OwnToken(cluster.agent_client, lambda: answers.append(permissions.state))

    async def revalidate() -> str:
        before = len(answers)
        permissions.ask_again()
        await eventually(lambda: len(answers) > before)
        return answers[-1]

    async with running(permissions.run()):
        await eventually(lambda: permissions.acl_enabled is False)
        assert not answers
        assert await revalidate() == "anonymous"
        await cluster.enable_acls()
        assert await revalidate() == "anonymous"
        await cluster.put_token("agent", {})
        cluster.agent_client.token = "agent"
        assert [await revalidate(), await revalidate()] == ["valid", "valid"]
        assert permissions.trusted()
        assert permissions.default_policy == "deny"
        cluster.state.done(AclConfigure(default="allow"))
        await revalidate()
        assert permissions.default_policy == "allow"
        cluster.state.done(AclDeleteToken(accessor_of("agent")))
        assert await revalidate() == "denied"
        assert not permissions.trusted()
    warnings = [record.message.split(":")[0] for record in caplog.records if record.levelname == "WARNING"]
    assert warnings == ["everything is allowed", "the agent has no token", "the agent's token is not valid"]


@pytest.mark.parametrize("first", ["anonymous", "no-acls", "valid"])
async def test_anonymous_permissions_are_trusted_only_from_the_start(cluster: UnitCluster, first: str) -> None:
    if first != "no-acls":
        await cluster.enable_acls()
    cluster.agent_client.token = cluster.token if first == "valid" else ""
    permissions = OwnToken(cluster.agent_client, lambda: None)
    async with running(permissions.run()):
        await eventually(lambda: permissions.state != "unknown")
        if first == "no-acls":
            await cluster.enable_acls()
        cluster.agent_client.token = ""
        permissions.ask_again()
        await eventually(lambda: permissions.state == "anonymous" and permissions.acl_enabled is True)
        # Otherwise the token was lost, or ACLs were enabled: the agent keeps its last results.
        assert permissions.trusted() is (first == "anonymous")


@pytest.mark.parametrize("starts_before_acls", [False, True])
async def test_denied_token_shows_that_acls_are_enabled(cluster: UnitCluster, starts_before_acls: bool) -> None:
    if not starts_before_acls:
        await cluster.enable_acls()
    cluster.agent_client.token = "not created yet"
    permissions = OwnToken(cluster.agent_client, lambda: None)
    async with running(permissions.run()):
        await eventually(lambda: permissions.state != "unknown")
        if starts_before_acls:
            assert permissions.acl_enabled is False
            await cluster.enable_acls()
            permissions.ask_again()
        await eventually(lambda: permissions.state == "denied")
        assert permissions.acl_enabled
        assert permissions.acl_known.is_set()


async def test_token_state_is_unknown_without_servers(cluster: UnitCluster) -> None:
    await cluster.enable_acls()
    cluster.agent_client.token = cluster.token
    await cluster.disconnect()
    permissions = OwnToken(cluster.agent_client, lambda: None)
    async with running(permissions.run()):
        permissions.ask_again()
        await asyncio.sleep(15)
        assert permissions.state == "unknown"
        await cluster.reconnect()
        await eventually(lambda: permissions.state == "valid")


def test_token_file(tmp_path: Path) -> None:
    file = tmp_path / "token"
    assert read_token(None) == ""
    file.write_text("  secret\n")
    assert read_token(file) == "secret"
    file.write_text("secret\r\n", encoding="utf-8-sig")
    assert read_token(file) == "secret"
    file.write_text("s\u00e9cret")
    with pytest.raises(ConfigError, match="not a token"):
        read_token(file)
    file.write_text("two tokens")
    with pytest.raises(ConfigError, match="more than one token"):
        read_token(file)
    with pytest.raises(ConfigError, match="can't be read: No such file"):
        read_token(tmp_path / "none")


def test_world_readable_token_file_logs_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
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


CLAIM = Register("h1", "10.0.0.1", "id-1", run=AgentRun("run1"))


def new_heartbeats(cluster: UnitCluster, events: list[str]) -> Heartbeats:
    callbacks = {f"on_{event}": partial(events.append, event) for event in ("unknown", "denied", "conflict")}
    return Heartbeats(AgentBeat("h1", "id-1", "run1"), cluster.agent_client, on_accepted=lambda at: None, **callbacks)


async def test_heartbeat_rejections_are_reported_once(cluster: UnitCluster, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    cluster.state.done(CLAIM)
    events: list[str] = []
    heartbeats = new_heartbeats(cluster, events)
    async with running(heartbeats.run()):
        await eventually(lambda: sum(isinstance(body, AgentBeat) for body in cluster.proxy.bodies) >= 4)
        assert heartbeats.accepted_at is not None
        cluster.state.done(Deregister("h1"))
        await eventually(lambda: events.count("unknown") >= 2)
        cluster.state.done(Register("h1", "10.0.0.2", "id-2", run=AgentRun("run2")))
        await eventually(lambda: "conflict" in events)
        await cluster.enable_acls()
        await eventually(lambda: "denied" in events)
        await asyncio.sleep(5)
        cluster.state.done(Deregister("h1"))
        cluster.state.done(CLAIM)
        cluster.agent_client.token = cluster.token
        await eventually(lambda: any("accepted again" in record.message for record in caplog.records))
    assert events.count("denied") == 1
    assert sum("heartbeat rejected" in record.message for record in caplog.records) == 1


@pytest.mark.parametrize("refusal", [NotFoundError("no such node"), ConflictError("it belongs to another agent")])
async def test_server_lagging_behind_a_registration_causes_no_warning(
    cluster: UnitCluster, caplog: pytest.LogCaptureFixture, refusal: RequestError
) -> None:
    cluster.state.done(CLAIM)
    events: list[str] = []
    heartbeats = new_heartbeats(cluster, events)

    def reject_once(request: Request) -> RequestError | None:
        if not isinstance(request.body, AgentBeat):
            return None
        cluster.proxy.on_request = None
        return refusal

    async with running(heartbeats.run()):
        await eventually(lambda: heartbeats.accepted_at is not None)
        accepted_at = heartbeats.accepted_at
        cluster.proxy.on_request = reject_once
        await eventually(lambda: cluster.proxy.on_request is None and heartbeats.accepted_at != accepted_at)
    assert ("conflict" in events, caplog.messages) == (False, [])


async def test_heartbeat_follows_a_claim_at_once(cluster: UnitCluster) -> None:
    """The server rejects a heartbeat that precedes the node's registration. The agent must not wait a whole interval to
    send the next."""
    events: list[str] = []
    heartbeats = new_heartbeats(cluster, events)
    heartbeats.interval = 3600.0
    async with running(heartbeats.run()):
        await eventually(lambda: "unknown" in events)
        cluster.state.done(CLAIM)
        heartbeats.heartbeat_now()
        await eventually(lambda: heartbeats.accepted_at is not None)


# --- token selection ---


def test_dns_token_falls_back_to_the_agent_and_default_tokens() -> None:
    tokens = Tokens(AgentSettings(address="10.0.0.1", servers=SERVERS))
    tokens.set("default", "for all")
    assert (tokens.dns, tokens.agent) == (None, "for all")
    tokens.set("dns", "own")
    assert tokens.dns == "own"
    tokens.set("dns", "")
    assert tokens.dns == "for all"


def test_empty_token_file_does_not_borrow_the_default_token(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    users, empty, default = tmp_path / "users", tmp_path / "users" / "ann", tmp_path / "default"
    users.mkdir()
    for file, text in ((empty, "\n"), (default, "for-all")):
        file.touch(0o600)
        file.write_text(text)
    dns, http, etcd = DnsSettings(token_file=empty), HttpSettings(token_file=default), EtcdSettings(users_dir=users)
    tokens = Tokens(AgentSettings(servers=SERVERS, token_file=empty, dns=dns, http=http, etcd=etcd))
    assert (tokens.agent, tokens.dns, tokens.default) == ("", "", "for-all")
    assert tokens.of_certificate("ann") not in ("", "for-all")
    assert f"token file {empty} is empty: the certificate of ann is refused" in caplog.messages
    tokens.set("default", "from Consul's API")
    assert tokens.agent == tokens.dns == "from Consul's API"
    tokens.read()
    assert tokens.dns == ""


def test_failed_reload_keeps_the_enrolled_token(tmp_path: Path) -> None:
    saved = tmp_path / "token"
    saved.write_text("enrolled")
    tokens = Tokens(AgentSettings(servers=SERVERS, data_dir=tmp_path, join_token_file=tmp_path / "join"))
    saved.unlink()
    saved.mkdir()
    with pytest.raises(StorageError):
        tokens.read()
    assert tokens.agent == "enrolled"


def test_certificate_users_have_their_tokens_in_a_directory(tmp_path: Path) -> None:
    (tmp_path / "kube-apiserver").write_text("secret\n")
    (tmp_path / "kube-apiserver").chmod(0o600)
    settings = AgentSettings(servers=SERVERS, etcd=EtcdSettings(users_dir=tmp_path))
    tokens = Tokens(settings)
    assert [tokens.of_certificate(name) for name in ("kube-apiserver", "../x", "")] == ["secret", "", ""]
    (tmp_path / "kube-apiserver").unlink()
    tokens.read()
    assert tokens.of_certificate("kube-apiserver") == ""
    assert [key for key, _ in settings.conflicts()] == ["etcd.users_dir"], "client certificates would not be verified"


def test_missing_directory_is_named_in_the_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"etcd\.users_dir .*/nowhere can't be read"):
        Tokens(AgentSettings(servers=SERVERS, etcd=EtcdSettings(users_dir=tmp_path / "nowhere")))


# --- rate limits and quotas ---


def test_token_bucket_limits_all_but_management_tokens() -> None:
    now = 100.0
    rates = RateLimiter(10, lambda token: token == "root", lambda: now)
    assert [rates.allow("a", "") for _ in range(21)] == [True] * 20 + [False]
    assert all(rates.allow("root", "10.0.0.1") for _ in range(100))
    assert rates.allow("b", "")
    now += 0.15
    assert [rates.allow("a", "") for _ in range(2)] == [True, False]


def test_host_cannot_evade_the_rate_limit_with_new_tokens() -> None:
    rates = RateLimiter(10, lambda token: False, lambda: 0.0)
    assert [rates.allow(f"t{n}", "10.0.0.1") for n in range(21)] == [True] * 20 + [False]
    assert rates.allow("t1", "10.0.0.2")
    assert len([rates.allow(f"u{n}", "") for n in range(2 * MAX_BUCKETS)]) > len(rates._buckets.entries) == MAX_BUCKETS


def test_loopback_addresses_are_not_remote_hosts() -> None:
    assert [other_host(address) for address in ("127.0.0.1", "::1", "10.0.0.1")] == ["", "", "10.0.0.1"]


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
        local_permissions.require_registration(authorizer, known, "here", service, {spec.id for spec in specs})
        known = register(known, service, specs)

    for number in range(12):
        add(web, "web", f"web-{number}", 1)
    with pytest.raises(OverShareError, match="too many services"):
        add(web, "web", "web-12")
    add(web, "web", "web-11", 14)  # already registered
    with pytest.raises(OverShareError, match="too many checks"):
        add(web, "web", "web-10", 2)
    for number in range(3):
        add(db, "db", f"db-{number}", 1)
    with pytest.raises(BusyError, match="for management"):
        add(db, "db", "db-3")
    add(ALLOW_ALL, "db", "db-3")


def test_new_default_token_logs_that_the_old_one_must_be_deleted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (file := tmp_path / "default").touch(0o600)
    file.write_text("old")
    tokens = Tokens(AgentSettings(servers=SERVERS, http=HttpSettings(token_file=file)))
    tokens.read()
    assert not caplog.messages
    file.write_text("new")
    tokens.read()
    tokens.set("default", "newer")
    assert ["delete the old one now" in message for message in caplog.messages] == [True, True]


def test_first_default_token_logs_that_anonymous_locks_are_lost(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (file := tmp_path / "default").touch(0o600)
    tokens = Tokens(AgentSettings(servers=SERVERS, http=HttpSettings(token_file=file)))
    file.write_text("first")
    tokens.read()
    tokens.read()
    assert caplog.text.count("created anonymously") == 1
