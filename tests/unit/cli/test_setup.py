"""The tickets and plans of `coordctl setup`. tests/e2e/systemd runs the commands."""

import base64
import os
import pty
import termios
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from coordd.errors import ConfigError
from coordd.messages.client import ServerInfo, Servers
from coordd.server.settings import ServerSettings
from coordd.settings.config import build
from coordd.types import make_server_id
from coordd_agent.settings import HttpSettings
from coordd_cli.core.settings import resolve
from coordd_cli.setup import cluster, host, plan, steps, tickets
from coordd_cli.setup.plan import AGENT, SERVER, Facts, SetupPlan
from coordd_cli.setup.tickets import AgentTicket, ServerTicket, decode, encode
from tests.support.waiting import TIMEOUT_S, wait_for

JOIN = ("alpha=10.0.0.1", "beta=10.0.0.2", "gamma=10.0.0.3")
SERVERS = ServerTicket("prod", JOIN, "ab" * 32, "management-token-0123")
AGENTS = AgentTicket("prod", JOIN, SERVERS.key, "join-token-0123456789", 1_800_000_000)
NEW = Facts(
    daemon=SERVER,
    host_name="alpha",
    root_token=Path("~/root.token"),
    root_settings=Path("~/.config/coordd/coordctl.toml"),
    files={},
    settings={},
    secret="",
    has_data=False,
    address="10.0.0.1",
)


def after(decided: SetupPlan, facts: Facts = NEW, count: int | None = None) -> Facts:
    """Return the facts after the plan's first files were written."""
    files = {**facts.files, **{file.path: file.text for file in decided.files[:count]}}
    settings = tomllib.loads(files.get(facts.daemon.config, ""))
    return replace(facts, files=files, settings=settings, secret=files.get(plan.SECRET, "").strip())


def settings_of(decided: SetupPlan) -> ServerSettings:
    return build(
        ServerSettings, {**after(decided).settings, "name": "alpha", "data_dir": "/nonexistent"}, "server.toml"
    )


@pytest.mark.parametrize("ticket", [SERVERS, AGENTS])
def test_ticket_survives_pasting(ticket: ServerTicket | AgentTicket) -> None:
    line = encode(ticket)
    for text in (f"  {line}\r\n", f"'{line}'", " \n".join(line), f"{line[:9]}\u00a0\t{line[9:]}"):
        assert decode(text, type(ticket)) == ticket


@pytest.mark.parametrize("ticket", [SERVERS, AGENTS])
def test_damaged_ticket_is_refused_without_quoting_it(ticket: ServerTicket | AgentTicket) -> None:
    line = encode(ticket)
    changed = [line[:at] + ("ä" if at % 2 else "AB"[line[at] == "A"]) + line[at + 1 :] for at in range(len(line) - 1)]
    for text in (*(line[:end] for end in range(len(line))), *changed, line * 2):
        with pytest.raises(ConfigError) as raised:
            decode(text, type(ticket))
        assert line[20:30] not in str(raised.value)


@pytest.mark.parametrize(
    "fields",
    [
        ['prod"\nadmit = true', JOIN, SERVERS.secret],
        ["prod", ["alpha=10.0.0.1'; reboot"], SERVERS.secret],
        ["prod", [], SERVERS.secret],
        ["prod", JOIN, SERVERS.secret + "\n"],
        ["prod", JOIN, SERVERS.secret, "token\n"],
        {"cluster": "prod"},
    ],
)
def test_invalid_field_is_refused_despite_its_checksum(fields: object) -> None:
    prefix, content = "coordd-server-v1-", msgspec.msgpack.encode(fields)
    with pytest.raises(ConfigError, match="invalid field"):
        decode(prefix + base64.urlsafe_b64encode(content + tickets._checksum(prefix, content)).decode(), ServerTicket)


def test_released_ticket_stays_readable() -> None:
    released = (
        "coordd-server-v1-lKRwcm9kk65hbHBoYT0xMC4wLjAuMa1iZXRhPTEwLjAuMC4yrmdhbW1hPTEwLjAuMC4z2UBhYmFiYWJhYmF"
        "iYWJhYmFiYWJhYmFiYWJhYmFiYWJhYmFiYWJhYmFiYWJhYmFiYWJhYmFiYWJhYmFiYWJhYmFitW1hbmFnZW1lbnQtdG9rZW4tMDE"
        "yM8zUbyc"
    )
    assert decode(released, ServerTicket) == SERVERS
    assert encode(SERVERS) == released
    with pytest.raises(ConfigError, match="later version"):
        decode(encode(SERVERS).replace("-v1-", "-v2-"), ServerTicket)


@pytest.mark.slow
def test_terminal_does_not_echo_a_ticket_of_several_lines() -> None:
    ours, terminal = pty.openpty()
    with open(ours, "r+b", buffering=0) as keyboard, open(terminal) as _, ThreadPoolExecutor() as threads:
        reading = threads.submit(host._read_hidden, terminal, "")
        wait_for(lambda: not termios.tcgetattr(terminal)[3] & termios.ECHO, "the echo to be off")
        keyboard.write(b"first\rsecond\r")
        assert reading.result(TIMEOUT_S).split() == [b"first", b"second"]
        assert termios.tcgetattr(terminal)[3] & termios.ECHO
        os.write(terminal, b"!")
        assert keyboard.read(100) == b"!"


def test_initial_server_is_closed_and_waits_for_the_command() -> None:
    settings = settings_of(plan.plan_server(SERVERS, NEW))
    assert (settings.expect, settings.bootstraps_by_itself, settings.upgrade_hold) == (3, False, True)
    assert settings.initial_acl.default_policy == "deny"
    assert replace(after(plan.plan_server(SERVERS, NEW)), host_name="localhost").name == "alpha"


def test_server_file_omits_defaults_and_a_file_with_them_is_accepted() -> None:
    facts = after(plan.plan_server(SERVERS, NEW))
    earlier = {"auto_bootstrap": False, "upgrade_hold": True}
    assert facts.settings.keys().isdisjoint(earlier)
    for settings in (facts.settings, {**facts.settings, **earlier}):
        assert not plan.plan_server(SERVERS, replace(facts, settings=settings)).files


@pytest.mark.parametrize("backup_token", ["backup", ""])
def test_interrupted_restore_continues_and_cannot_bootstrap(backup_token: str) -> None:
    ticket = msgspec.structs.replace(SERVERS, restored="c" * 32)
    stored = replace(NEW, files={plan.SECRET: SERVERS.secret, NEW.root_token: SERVERS.token} if backup_token else {})
    whole = plan.plan_restore(decode(encode(ticket), ServerTicket), stored, backup_token=backup_token)
    assert (settings_of(whole).expect, settings_of(whole).upgrade_hold) == (0, True)
    for count in range(1, len(whole.files) + 1):
        facts = after(whole, stored, count)
        assert plan.plan_restore(ticket, facts, backup_token=backup_token) == SetupPlan(whole.files[count:])
        with pytest.raises(ConfigError, match=r"a restore has begun|only for the first host"):
            plan.require_first_host("prod", JOIN, facts)


def test_restore_over_earlier_settings_cannot_bootstrap() -> None:
    facts = after(plan.plan_server(SERVERS, NEW, backup_token="backup"))  # with expect = 3
    with pytest.raises(ConfigError, match="a restore has begun"):
        plan.require_first_host("prod", JOIN, replace(facts, files={**facts.files, plan.RESTORED: "/copy\n"}))


def test_setup_server_cannot_finish_the_first_host_of_a_restore() -> None:
    facts = after(plan.plan_restore(SERVERS, NEW, backup_token="backup"))
    facts = replace(facts, joined="c1", files={**facts.files, plan.RESTORED: "/copy\nc1\n"})
    with pytest.raises(ConfigError, match="a restore has begun"):
        plan.plan_server(SERVERS, facts)
    assert not plan.plan_server(SERVERS, replace(facts, files={**facts.files, plan.CLUSTER_ID: "c1\n"})).files


def test_quorum_recovery_after_a_restore_is_no_unfinished_restore() -> None:
    facts = after(plan.plan_server(SERVERS, NEW, backup_token="backup"))
    facts = replace(facts, files={**facts.files, plan.CLUSTER_ID: "c1\n"}, joined="c2")
    for record in ("/copy\n", "/copy\nc2\n"):
        with pytest.raises(ConfigError, match="a restore has begun"):
            plan.require_first_host("prod", JOIN, replace(facts, files={**facts.files, plan.RESTORED: record}))
    plan.require_first_host("prod", JOIN, replace(facts, files={**facts.files, plan.RESTORED: "/copy\nc1\n"}))


@pytest.mark.parametrize(
    ("name", "address", "options"),
    [
        ("alpha", "10.0.0.9", "--replaces alpha"),
        ("beta", "10.0.0.9", "--standby --replaces beta"),
        ("gamma", "10.0.0.2", "--standby --replaces beta"),
        ("alpha", "10.0.0.2", "--replaces alpha"),
        ("gamma", "10.0.0.9", ""),
    ],
)
def test_replacement_of_a_standby_is_added_as_a_standby(
    name: str, address: str, options: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "_own_key", lambda _: "KEY")
    members = (
        ServerInfo(make_server_id("alpha", "1"), "10.0.0.1:8310", "", "", voter=True, leader=True),
        ServerInfo(make_server_id("beta", "1"), "10.0.0.2:8310", "", "", voter=False, leader=False, standby=True),
    )
    settings = {"raft_advertise": f"{address}:8310", "client_advertise": f"{address}:8311"}
    facts = replace(NEW, server_id=make_server_id(name, "2"), settings=settings)
    line, _ = cluster.add_peer(facts, Servers("c1", "prod", members))
    assert line.partition("'KEY'")[2].strip() == options


def test_name_without_an_ipv4_address_only_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other hosts may resolve the name to an IPv4 address."""
    monkeypatch.setattr(cluster, "is_ipv6_only_name", lambda name: name == "alpha")
    monkeypatch.setattr(cluster, "is_foreign", lambda _: False)
    ticket = msgspec.structs.replace(SERVERS, join=("alpha", "beta"))
    planned = plan.plan_server(ticket, NEW)
    adapted = steps._for_address(planned, ticket, NEW)
    assert "only IPv6" in adapted.warning
    assert adapted.files == planned.files


def test_new_agent_caches_the_names_of_a_daily_job() -> None:
    facts = replace(NEW, daemon=AGENT)
    assert "cache" not in after(plan.plan_agent(AGENTS, facts), facts).settings


def test_agent_file_with_literal_deletions_stays_as_it_is() -> None:
    facts = replace(NEW, daemon=AGENT)
    planned = plan.plan_agent(AGENTS, facts)
    assert "literal_deletions" not in after(planned, facts).settings["http"]
    earlier = [
        file._replace(text=f"{file.text}literal_deletions = true\n") if file.path == AGENT.config else file
        for file in planned.files
    ]
    facts = after(planned._replace(files=earlier), facts)
    assert not plan.plan_agent(AGENTS, facts).files
    assert build(HttpSettings, facts.settings["http"], "agent.toml").literal_deletions


def test_server_listens_where_the_ticket_says() -> None:
    settings = settings_of(plan.plan_server(msgspec.structs.replace(SERVERS, join=("alpha=[fd00::1]:9312",)), NEW))
    assert (settings.raft_address, settings.join_listen_address) == ("[::]:8310", "[::]:9312")


def test_server_advertises_the_network_of_its_cluster() -> None:
    assert settings_of(plan.plan_server(SERVERS, NEW)).raft_advertise == ""
    public = replace(NEW, address="203.0.113.1")
    assert settings_of(plan.plan_server(SERVERS, public)).client_advertised == "10.0.0.1:8311"
    moved = plan.plan_server(SERVERS, public, cluster_id="c1", source="10.0.0.9")
    assert settings_of(moved).raft_advertised == "10.0.0.9:8310"


@pytest.mark.parametrize("ticket", [SERVERS, msgspec.structs.replace(SERVERS, token="")])
def test_later_server_cannot_bootstrap(ticket: ServerTicket) -> None:
    decided = plan.plan_server(ticket, NEW, cluster_id="c1")
    assert (settings_of(decided).expect, settings_of(decided).initial_acl is not None) == (0, True)
    assert not [file for file in decided.files if SERVERS.token in file.text]


def test_interrupted_plan_continues_with_the_rest() -> None:
    whole = plan.plan_server(SERVERS, NEW, backup_token="backup")
    for count in range(1, len(whole.files) + 1):
        plan.require_first_host("prod", JOIN, facts := after(whole, count=count))
        assert plan.plan_server(SERVERS, facts, backup_token="backup") == SetupPlan(whole.files[count:])


@pytest.mark.parametrize("evidence", [{"has_data": True}, {"files": {plan.CLUSTER_ID: "c1"}}])
def test_management_token_is_not_restored(evidence: dict) -> None:
    facts = after(plan.plan_server(SERVERS, NEW))
    files = {path: text for path, text in facts.files.items() if path != plan.MANAGEMENT_TOKEN}
    facts = replace(facts, has_data="has_data" in evidence, files=files | evidence.get("files", {}))
    assert plan.plan_server(SERVERS, facts) == SetupPlan([])


@pytest.mark.parametrize("path", [*SERVER.files, NEW.root_token])
def test_leftover_file_is_not_adopted(path: Path) -> None:
    with pytest.raises(ConfigError, match=f"move away {path}"):
        plan.plan_server(SERVERS, replace(NEW, files={path: "old"}), backup_token="backup")


def test_own_settings_of_root_are_kept() -> None:
    decided = plan.plan_server(SERVERS, replace(NEW, files={NEW.root_settings: 'output = "json"'}))
    assert NEW.root_settings not in [file.path for file in decided.files]
    assert "servers = " in decided.warning


def test_server_that_continues_without_a_ticket_has_the_management_token() -> None:
    whole = plan.plan_server(SERVERS, NEW)
    interrupted = [after(whole, count=count) for count in range(len(whole.files) + 1)]
    assert all(plan.MANAGEMENT_TOKEN in facts.files for facts in interrupted if facts.secret)


def test_cluster_that_was_installed_by_hand_is_never_bootstrapped_again() -> None:
    facts = after(plan.plan_server(SERVERS, NEW, backup_token="backup"))
    facts = replace(facts, files={path: text.partition("\n")[2] for path, text in facts.files.items()})
    with pytest.raises(ConfigError, match="written by hand"):
        plan.require_first_host("prod", JOIN, facts)
    assert plan.plan_server(SERVERS, facts) == SetupPlan([])
    with pytest.raises(ConfigError, match="could bootstrap"):
        plan.plan_server(SERVERS, replace(facts, settings={**facts.settings, "auto_bootstrap": True}))


@pytest.mark.parametrize(
    ("servers", "is_same"),
    [
        (["alpha=fd00::1", "beta"], True),
        (["beta:8312", "alpha=[fd00::1]:8312"], True),
        (["alpha=fd00::2", "beta"], False),
        (["alpha=fd00::1", "beta:9000"], False),
        (["alpha=fd00::1"], False),
        (["alpha=fd00::1", "beta", "beta"], False),
    ],
)
def test_setup_accepts_the_same_servers_in_any_spelling(servers: list[str], is_same: bool) -> None:
    ticket = msgspec.structs.replace(SERVERS, join=("alpha=[fd00::1]:8312", "beta=beta"))
    facts = after(plan.plan_server(ticket, NEW, backup_token="backup"))
    with nullcontext() if is_same else pytest.raises(ConfigError, match="other servers"):
        plan.require_first_host("prod", servers, facts)
    with nullcontext() if is_same else pytest.raises(ConfigError, match=r"or join|once"):
        plan.require_restorable("prod", servers, "options", facts)


def test_only_an_unfinished_setup_gets_the_advice_to_abandon_it() -> None:
    unfinished = after(plan.plan_server(SERVERS, NEW, backup_token="backup"))
    recorded = replace(unfinished, files={**unfinished.files, plan.CLUSTER_ID: "c1"})
    for facts in (unfinished, recorded, replace(unfinished, joined="c1"), replace(unfinished, has_data=True)):
        with pytest.raises(ConfigError, match="another cluster name") as raised:
            plan.require_first_host("test", JOIN, facts)
        assert ("move away" in str(raised.value)) == (facts is unfinished)


def test_agent_of_an_open_cluster_has_no_join_token() -> None:
    facts = replace(NEW, daemon=AGENT)
    written = after(plan.plan_agent(AgentTicket("prod", JOIN, SERVERS.key), facts), facts)
    assert (list(written.files), "join_token_file" in written.settings) == ([AGENT.config], False)


@pytest.mark.parametrize(
    ("environ", "token"), [({}, ""), ({"COORD_TOKEN": "own"}, "own"), ({"COORD_SERVERS": f"a:1@{SERVERS.key}"}, None)]
)
def test_local_agent_replaces_only_the_servers_of_a_file(environ: dict, token: str | None, tmp_path: Path) -> None:
    (file := tmp_path / "coordctl.toml").write_text(f"servers = ['a:1@{SERVERS.key}']\ntoken = 'management'\n")
    local = resolve({}, environ, file, tmp_path / "none").for_local_agent()
    assert (local and (local.direct, local.read_token())) == (None if token is None else (False, token))
