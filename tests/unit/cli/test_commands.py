"""coordctl's commands against an in-process cluster: their requests, output and exit codes."""

import json
import os
import re
import socket
import stat
import subprocess
import sys
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from coordd.access.rules import parse_rules
from coordd.client.protocol.core import ClientCore
from coordd.messages.acl import AclSetRole
from coordd.messages.autopilot import Autopilot, SetAutopilot
from coordd.messages.client import (
    AddServerRequest,
    BootstrapRequest,
    ChangeKeyRequest,
    ClusterHealth,
    Error,
    HealthRequest,
    Info,
    InfoRequest,
    Keepalive,
    LogRecord,
    LogRequest,
    LogTail,
    MoveServerRequest,
    Ok,
    PromoteServerRequest,
    Read,
    ReadResult,
    RemoveServersRequest,
    ServerHealth,
    ServerInfo,
    Servers,
    ServersRequest,
    TransferRequest,
    Write,
    Written,
)
from coordd.messages.command import (
    CheckDefinition,
    Command,
    Done,
    KvPut,
    Register,
    ServiceDefinition,
    Transaction,
)
from coordd.messages.local import (
    CheckSpec,
    DeregisterService,
    ListLocalChecks,
    ListLocalServices,
    PollChecks,
    RegisterService,
    SetMaintenance,
    UpdateTtlCheck,
)
from coordd.messages.query import (
    Catalog,
    CheckInfo,
    Checks,
    KvList,
    ListChecks,
    Registered,
    RegisteredService,
)
from coordd.messages.results import RestartProgress
from coordd.state.limits import Limits
from coordd.types import ServerId
from coordd.version import version
from coordd_cli.core.call import Call
from coordd_cli.core.connect import Link
from coordd_cli.core.exits import ExitCode
from coordd_cli.core.settings import resolve
from coordd_cli.services.commands.services import set_maintenance
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import TERM, SmallCluster, coordctl
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.processes

Environment = dict[str, str]


def test_kv_put_get_list_and_delete(cli: Cli) -> None:
    def run(*arguments: str, stdin: bytes = b"") -> tuple[int, str]:
        done = cli.run("kv", *arguments, stdin=stdin)
        return done.returncode, done.stdout

    assert run("get", "a/x") == (3, "")
    assert run("put", "a/x", "first")[0] == 0
    assert run("get", "a/x") == (0, "first")
    assert run("put", "a/y", "-", stdin=b"\xff\n\0")[0] == 0
    assert run("get", "a/y") == (0, "\udcff\n\0")
    status, text = run("get", "a/x", "--output", "json")
    pair = json.loads(text)
    assert (status, pair["key"], pair["value"], pair["version"]) == (0, "a/x", "first", 1)
    assert json.loads(run("get", "a/y", "--output", "json")[1])["value_base64"] == "/woA"
    assert run("put", "a/x", "no", "--cas", "0")[0] == 1
    assert run("put", "a/x", "second", "--cas", str(pair["modify_index"]))[0] == 0
    assert run("list", "a/", "--keys")[1].split() == ["KEY", "a/x", "a/y"]
    assert [row["value"] for row in json.loads(run("list", "--output", "json")[1])] == ["second", None]
    assert "\\xff\\n\\x00" in run("list")[1]
    assert run("put", "a/long", "v" * 1000)[0] == 0
    assert run("list", "a/long")[1].splitlines()[1].split()[1] == "v" * 119 + "…"
    assert json.loads(run("list", "a/long", "--output", "json")[1])[0]["value"] == "v" * 1000
    assert run("delete", "a/x")[0] == 0
    assert run("delete", "a/", "--recurse")[0] == 0
    assert run("list", "--output", "json")[1].strip() == "[]"


def test_txn_splits_standard_input_only_at_cr_and_lf(cli: Cli) -> None:
    value = "a\u2028b\x85c\x0cd"
    cli("txn", stdin=f"put a '{value}'\r\nput b 1\rput c 2\n".encode())
    assert [cli("kv", "get", key) for key in "abc"] == [value, "1", "2"]


def test_txn_exits_with_1_after_a_retry_only_if_nothing_has_changed(cli: Cli, server: SmallCluster) -> None:
    server.replies[Transaction] = Written(Done(7, ok=False))
    assert "nothing was changed" in cli("txn", "if key a absent", "put a 1", status=1)
    server.replies[Transaction] = Written(Done(7))
    assert cli("txn", "if key a absent", "put a 1") == "done, index 7\n"
    assert json.loads(cli("-o", "json", "txn", "delete a")) == {"index": 7, "keys": []}
    assert "took effect" in cli("txn", "put a 1", "get b", status=7)


HOSTILE = "\x1b[1m\x9b31m\x7f\u202etxt.\u2028\U000e0001 é 🙂"


@pytest.mark.parametrize("arguments", [("get", HOSTILE), ("list",), ("export",), ("put", "a", "b")])
def test_json_output_escapes_control_characters(cli: Cli, server: SmallCluster, arguments: tuple[str, ...]) -> None:
    server.seed(KvPut(HOSTILE, HOSTILE.encode()))
    server.errors[KvPut] = Error("invalid", HOSTILE)
    done = cli.run("kv", *arguments, "--output", "json")
    shown = done.stdout + done.stderr
    assert "é 🙂" in shown
    assert all(character.isprintable() or character in "\t\n" for character in shown)
    assert json.dumps(HOSTILE) in json.dumps(json.loads(shown))


def test_prefix_of_any_size_is_deleted(cli: Cli, server: SmallCluster) -> None:
    for key in ("a/1", "a/2", "a/3", "a/4", "a/5", "b"):
        server.seed(KvPut(key, b""))
    server.state.node.machine._rows.limits = Limits(rows_for_one_command=2)
    done = cli.run("kv", "delete", "a/", "--recurse")
    assert done.returncode == 0, done.stderr
    assert cli.run("kv", "list", "--keys").stdout.split() == ["KEY", "b"]


@pytest.mark.parametrize(("options", "pages", "shown"), [((), 1, "deleted"), (("-o", "json"), 3, '"keys": 5')])
def test_recursive_delete_reads_further_pages_only_to_count(
    cli: Cli, server: SmallCluster, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...], pages: int, shown: str
) -> None:
    monkeypatch.setattr("coordd.state.pages.MAX_KEYS", 2)
    for number in range(5):
        server.seed(KvPut(f"a/{number}", b""))
    assert shown in cli.run("kv", "delete", "a/", "--recurse", *options).stdout
    assert sum(isinstance(body, Read) and isinstance(body.query, KvList) for body in server.seen) == pages


def test_command_leaves_no_client_registration(cli: Cli, server: SmallCluster) -> None:
    assert cli.run("kv", "put", "a", "b").returncode == 0
    (client,) = {body.client for body in server.seen if isinstance(body, Write) and body.client}
    assert server.seen[-1] == Keepalive(client, leaving=True)


def test_unknown_command_gets_one_suggestion(environment: Environment) -> None:
    wrong = coordctl("kv", "lis", environment=environment)
    assert (wrong.returncode, wrong.stderr.count("Did you mean 'list'?")) == (2, 1)


def test_value_that_looks_like_an_option_gets_a_hint(cli: Cli) -> None:
    wrong = cli.run("kv", "put", "limit", "-5")
    assert (wrong.returncode, "coordctl kv put KEY -- -5" in " ".join(wrong.stderr.split())) == (2, True)
    assert cli.run("kv", "put", "limit", "--", "-5").returncode == 0


def test_output_on_a_full_disk_is_an_error_in_one_sentence(
    cli: Cli, server: SmallCluster, environment: Environment
) -> None:
    cli.run("kv", "put", "a", "value")
    for arguments in (["kv", "get", "a"], ["kv", "list"], ["--version"]):
        with open("/dev/full", "w") as full:
            done = subprocess.run(
                [*COORDCTL, *server.option, *arguments],
                env=environment,
                stdout=full,
                stderr=subprocess.PIPE,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
        message = "coordctl: the output can't be written: no space left on device\n"
        assert (done.returncode, done.stderr) == (1, message)


def test_non_utf8_key_is_a_usage_error(cli: Cli) -> None:
    done = cli.run("kv", "put", "\udcff", "v")
    assert (done.returncode, done.stderr) == (2, "coordctl: an argument is not valid UTF-8\n")


def test_oversized_value_is_reported_before_anything_is_sent(cli: Cli, server: SmallCluster) -> None:
    done = cli.run("kv", "put", "k", "-", stdin=bytes(512 * 1024 + 1))
    assert (done.returncode, "at most 524288 bytes, not 524289" in done.stderr) == (1, True)
    assert not server.seen


def test_write_with_an_unheld_fence_is_refused(cli: Cli) -> None:
    done = cli.run("kv", "put", "a", "b", "--fence", "no:such:7")
    assert done.returncode == 1
    assert "no:such" in done.stderr
    wrong = cli.run("kv", "put", "a", "b", "--fence", "lock")
    assert wrong.returncode == 2
    assert "NAME:TOKEN" in wrong.stderr


def test_options_are_accepted_before_or_after_the_command(server: SmallCluster, environment: Environment) -> None:
    before = coordctl("--output", "json", *server.option, "kv", "list", environment=environment)
    after = coordctl("--output", "table", "kv", "list", "--output", "json", *server.option, environment=environment)
    assert (before.stdout, after.stdout) == ("[]\n", "[]\n")


@pytest.mark.parametrize(
    ("code", "status"),
    [
        ("not-found", 3),
        ("denied", 4),
        ("invalid", 1),
        ("conflict", 1),
        ("lock-lost", 6),
    ],
)
def test_exit_codes(cli: Cli, server: SmallCluster, code: str, status: int) -> None:
    server.errors[Read] = Error(code, "because")
    done = cli.run("--output", "json", "kv", "get", "a")
    assert done.returncode == status
    error = json.loads(done.stderr)
    assert (error["error"], error["exit"]) == (code, status)
    assert error["text"].startswith("because")


def with_short_timeout(*arguments: str, environment: Environment) -> subprocess.CompletedProcess[str]:
    """Run coordctl with a short timeout, and with longer ones if a busy machine gave no response at all."""
    for seconds in ("0.5", "5"):
        done = coordctl("--timeout", seconds, *arguments, environment=environment)
        if done.returncode != 124:
            return done
    return coordctl("--timeout", "50", *arguments, environment=environment)


def test_no_leader_and_no_answer(cli: Cli, server: SmallCluster, environment: Environment) -> None:
    server.errors[Write] = Error("no-leader", "the cluster has no leader")
    done = with_short_timeout(*server.option, "kv", "put", "a", "b", environment=environment)
    assert (done.returncode, "the cluster has no leader" in done.stderr) == (5, True), done.stderr
    server.errors = {KvPut: Error("outcome-unknown", "the leader has changed")}
    unknown = with_short_timeout(*server.option, "kv", "put", "a", "b", environment=environment)
    assert unknown.returncode == 7, unknown.stderr
    server.hold_replies = True
    silent = cli.run("--timeout", "0.5", "kv", "get", "a")
    assert silent.returncode == 124, silent.stderr


@pytest.mark.parametrize("command", ["delete", "delete --recurse", "delete --recurse --output json"])
def test_write_is_not_sent_if_the_read_before_it_times_out(cli: Cli, server: SmallCluster, command: str) -> None:
    server.errors[Read] = Error("timed-out", "no response before the deadline")
    done = cli.run("--timeout", "0.3", "kv", *command.split(), "a/")
    assert done.returncode == 124, done.stderr
    assert not any(isinstance(body, Write) for body in server.seen)


@pytest.mark.parametrize(("options", "seconds"), [((), 60), (("--timeout", "10"), 10), (("--timeout", "90"), 90)])
def test_recursive_deletion_waits_a_minute_unless_a_timeout_is_set(
    cli: Cli, server: SmallCluster, options: tuple[str, ...], seconds: int
) -> None:
    with mock.patch.object(ClientCore, "new_call", autospec=True, side_effect=ClientCore.new_call) as new_call:
        assert cli.run(*options, "kv", "delete", "--recurse", "a").returncode == 0
    assert [call.kwargs["timeout"] for call in new_call.mock_calls if isinstance(call.args[1], Write)] == [seconds]


@pytest.mark.parametrize("line", ["kv list", "services maintenance off web", "maint --disable"])
def test_missing_agent_fails_at_once_and_names_the_socket(environment: Environment, line: str) -> None:
    done = coordctl(*line.split(), environment=environment)
    assert done.returncode == 1
    assert f"no agent can be reached at {environment['COORD_AGENT']} (COORD_AGENT): No such file" in done.stderr


def test_missing_agent_names_the_variable_that_overrides_http(environment: Environment) -> None:
    done = coordctl("kv", "list", environment={**environment, "COORD_HTTP": "http://agent.invalid:8500"})
    assert done.returncode == 1
    assert "COORD_HTTP is ignored while COORD_AGENT is set: clear COORD_AGENT" in done.stderr


DEFAULT_AGENT = """
import pathlib, sys
from coordd_cli import main
from coordd_cli.core import connect
connect.default_agent_socket = lambda environ: pathlib.Path(sys.argv.pop())
main.main()
"""


def test_default_agent_socket_is_used(environment: Environment, tmp_path: Path) -> None:
    del environment["COORD_AGENT"]
    command = [sys.executable, "-c", DEFAULT_AGENT, "kv", "list", f"{tmp_path}/agent.sock"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert f"no agent can be reached at {tmp_path}/agent.sock (default): No such file" in done.stderr


def test_denied_command_names_the_source_of_its_token(server: SmallCluster, environment: Environment) -> None:
    server.errors[Read] = Error("denied", "permission denied")
    done = coordctl(*server.option, "kv", "get", "a", environment={**environment, "COORD_TOKEN": "s3cret"})
    assert done.stderr == "coordctl: permission denied (token: COORD_TOKEN)\n"
    assert server.tokens[-1] == "s3cret"


def test_invalid_setting_is_a_usage_error(environment: Environment) -> None:
    done = coordctl("kv", "list", environment={**environment, "COORD_OUTPUT": "xml"})
    assert (done.returncode, done.stderr) == (
        2,
        "coordctl: COORD_OUTPUT: output = 'xml': must be one of table, json\n",
    )


def test_service_registration_is_sent_to_the_agent(cli: Cli, agent_cli: Cli, agent: SmallCluster) -> None:
    agent.replies = {RegisterService: Ok(7), DeregisterService: Ok(0, "no server can be reached")}
    register = ["services", "register", "web", "--port", "80", "--tag", "v1", "--meta", "a=b", "--http", "http://x/"]
    done = agent_cli.run(*register, "--interval", "500ms")
    assert (done.returncode, done.stdout) == (0, "service web is registered\n")
    assert agent.seen[-1] == RegisterService(
        ServiceDefinition("web", "web", ("v1",), "", 80, {"a": "b"}), (CheckSpec(http="http://x/", interval_ms=500),)
    )
    for options, error in (
        ("--named-port 90", "'90' is not NAME=PORT"),
        ("--named-port a=0", "must be from 1 to 65535"),
        ("--named-port a=1=default --named-port b=2=default", "only one port can be the default"),
        ("--named-port a=1 --port 80", "port 80 is not the default named port"),
    ):
        refused = agent_cli.run("services", "register", "web", *options.split())
        assert (refused.returncode, error in refused.stderr) == (2, True), refused.stderr
    gone = agent_cli.run("services", "deregister", "web")
    assert (gone.returncode, gone.stderr) == (0, "the catalog does not know yet: no server can be reached\n")
    direct = cli.run(*register)
    assert direct.returncode == 2
    assert "option --server names servers; name the agent with --agent" in direct.stderr
    both = agent_cli.run(*register, "--ttl", "10s")
    assert (both.returncode, "a check is of one kind: give --http or --ttl, not both" in both.stderr) == (2, True)


def test_local_option_lists_the_agents_own_services_and_checks(agent_cli: Cli, agent: SmallCluster) -> None:
    web = ServiceDefinition("web1", "web", ("v1",), port=80)
    check = CheckInfo("h1", CheckDefinition("c1", "well", "passing", "web1", notes="disk"), "web", (), 0, 0)
    agent.replies = {
        ListLocalServices: ReadResult(1, Registered((RegisteredService(web),))),
        ListLocalChecks: ReadResult(1, Checks((check,))),
    }
    services = agent_cli.run("services", "list", "--local")
    assert services.stdout.splitlines()[1].split() == ["web", "web1", "80", "v1"]
    others = agent_cli.run("services", "list", "db", "--local")
    assert len(others.stdout.splitlines()) == 1
    checks = agent_cli.run("checks", "list", "--local")
    assert checks.stdout.splitlines()[1].split() == ["h1", "c1", "web", "passing", "disk"]


def test_members_are_listed_without_a_leader(server: SmallCluster, environment: Environment) -> None:
    server.errors[Read] = Error("no-leader", "the cluster has no leader")
    done = with_short_timeout(*server.option, "members", environment=environment)
    assert done.returncode == 0
    assert done.stdout.splitlines()[1].split() == ["s1", "server", server.address, "alive", "leader", version()]
    assert "no agents are listed" in done.stderr


def test_server_that_refuses_its_details_is_alive(cli: Cli, server: SmallCluster) -> None:
    server.errors[InfoRequest] = Error("denied", "operator:read is needed")
    done = cli.run("members")
    assert done.stdout.splitlines()[1].split() == ["s1", "server", server.address, "alive", "leader"]


def test_members_reports_a_server_that_lost_its_data(cli: Cli, server: SmallCluster) -> None:
    server.replies[InfoRequest] = Info({"server": "s1#2"})
    done = cli.run("members")
    assert done.stdout.splitlines()[1].split() == ["s1", "server", server.address, "data", "lost", "leader"]
    assert "add s1 again with the add-peer command from its log" in done.stderr


def test_ttl_check_updates(agent_cli: Cli, agent: SmallCluster) -> None:
    agent.replies = {UpdateTtlCheck: Ok(7)}
    for word, status in (("pass", "passing"), ("warn", "warning"), ("fail", "critical")):
        done = agent_cli.run("checks", word, "service:web", "--note", "so so")
        assert done.returncode == 0
        assert agent.seen[-1] == UpdateTtlCheck("service:web", status, "so so")


def test_maintenance(agent_cli: Cli, agent: SmallCluster) -> None:
    agent.replies = {SetMaintenance: Ok(7), ListLocalServices: ReadResult(1, Catalog(()))}
    agent.replies[PollChecks] = ReadResult(1, RestartProgress("done"))
    for words, sentence, request in (
        (("on", "web", "--reason", "new disk"), "maintenance of web is on\n", SetMaintenance("web", "new disk")),
        (("on",), "maintenance of this host is on\n", SetMaintenance("", "")),
        (("off", "web"), "maintenance of web is off\n", SetMaintenance("web", None)),
    ):
        done = agent_cli.run("services", "maintenance", *words)
        assert (done.returncode, done.stdout, agent.seen[-1]) == (0, sentence, request)


def test_maintenance_without_an_id_applies_to_the_host(agent_cli: Cli, agent: SmallCluster) -> None:
    agent.replies = {SetMaintenance: Ok(7)}
    for words in (("services", "maintenance", "on"), ("maint", "--enable")):
        assert (agent_cli.run(*words).stderr, agent.seen[-1]) == ("", SetMaintenance("", ""))


def test_set_maintenance_works_outside_a_command(agent: SmallCluster, tmp_path: Path) -> None:
    agent.replies = {SetMaintenance: Ok(7)}
    with closing(Call(resolve({"agent": agent.address}, {}, tmp_path / "user", tmp_path / "system"))) as call:
        set_maintenance(call, "", "new disk")
    assert agent.seen[-1] == SetMaintenance("", "new disk")


def seed(server: SmallCluster) -> None:
    """Register a node with a service whose check warns, and whose output has escape sequences."""
    web = ServiceDefinition("web1", "web", ("v1",), port=80)
    checks = (
        CheckDefinition("serfHealth", "Agent alive", "passing"),
        CheckDefinition("c1", "is it well", "warning", "web1", "slow\x1b[31m\n"),
    )
    server.seed(Register("h1", "10.0.0.1", services=(web,), checks=checks))


def test_catalog_commands(cli: Cli, server: SmallCluster) -> None:
    seed(server)

    run = cli.stdout

    def cells(*arguments: str) -> list[list[str]]:
        return [line.split() for line in run(*arguments).splitlines()]

    assert cells("services", "list") == [["SERVICE", "TAGS", "STATUS"], ["web", "v1", "warning"]]
    assert cells("services", "list", "web")[1] == ["web", "web1", "h1", "10.0.0.1", "80", "warning", "v1"]
    checks = json.loads(run("services", "list", "web", "--output", "json"))[0]["checks"]
    assert {row["check"]: row["output"] for row in checks}["c1"] == "slow\x1b[31m\n"
    *first, _, output = cells("checks", "list", "--service", "web")[1]
    assert (first, output) == (["h1", "c1", "web", "warning"], r"slow\x1b[31m\n")
    assert cells("checks", "list", "--status", "passing")[1][:2] == ["h1", "serfHealth"]
    server.seed(Register("h1", "10.0.0.1", checks=(CheckDefinition("c1", "is it well", "critical", "web1"),)))
    (critical,) = json.loads(run("checks", "list", "--status", "critical", "--output", "json"))
    assert critical["since"].startswith("20")
    assert cells("checks", "list", "--status", "critical")[1][4] == critical["since"]
    assert cells("timeline", "--service", "web", "--last", "10m")[1][1:] == ["check", "c1", "critical", "h1", "web"]
    newest, *_, oldest = json.loads(run("timeline", "--output", "json"))
    assert (newest["what"], oldest["what"]) == ("critical", "leads")
    assert run("timeline", "--lock", "").splitlines()[1:] == []
    both = cli.run("timeline", "--service", "web", "--node", "h1")
    assert (both.returncode, "give one of" in both.stderr) == (2, True)
    keys = cli.run("timeline", "--key", "app/")
    assert "operator history on" in keys.stderr
    assert cli.run("checks", "list", "--status", "passed").returncode == 2
    assert cells("nodes")[1] == ["h1", "10.0.0.1", "passing"]
    server.seen.clear()
    assert cells("nodes", "list") == cells("nodes")
    queries = (body.query for body in server.seen if isinstance(body, Read))
    assert {query.without_services for query in queries if isinstance(query, ListChecks)} == {True}
    assert cells("members") == [
        ["NAME", "KIND", "ADDRESS", "STATE", "ROLE", "VERSION"],
        ["s1", "server", server.address, "alive", "leader", version()],
        ["h1", "agent", "10.0.0.1", "alive"],
    ]
    assert cells("info", "term") == [[str(TERM)]]
    assert ["role", "leader"] in cells("info")
    assert (["lease", "yes"] in cells("info"), cells("info", "lease")) == (
        True,
        [["True"]],
    )  # scripts compare the bare value
    unknown = cli.run("nodes", "deregister", "none")
    assert (unknown.returncode, "there is no node none" in unknown.stderr) == (3, True)
    assert run("nodes", "deregister", "h1") == "node h1 is deregistered\n"
    assert len(cells("nodes")) <= 1


def test_list_peers_reports_a_missing_leader(cli: Cli, server: SmallCluster) -> None:
    server.replies[InfoRequest] = Info({"role": "follower"})
    done = cli.run("operator", "raft", "list-peers")
    assert (done.returncode, "no server leads" in done.stderr, "s1" in done.stdout) == (5, True, True)


def test_list_peers_prefers_the_leaders_list(
    cli: Cli, agent_cli: Cli, server: SmallCluster, agent: SmallCluster
) -> None:
    command = ("operator", "raft", "list-peers", "--output", "json")
    (peer,) = json.loads(cli.stdout(*command))
    moved = ServerInfo(peer["id"], "127.0.0.2:8310", server.address, server.pair.public, voter=True, leader=True)
    stale = replace(moved, raft_address="127.0.0.1:8310")
    current = Servers(server.cluster_id, "prod", (moved,), term=TERM)
    agent.replies[ServersRequest] = replace(current, servers=(stale,))
    for reply, expected in (
        (current, moved),
        (replace(current, term=TERM - 1), stale),
        (replace(current, term=0, servers=(replace(moved, leader=False),)), stale),
        (replace(current, cluster_id="another"), stale),
        (Error("invalid", "no list"), stale),
    ):
        server.replies[ServersRequest] = reply
        (peer,) = json.loads(agent_cli.stdout(*command))
        assert (peer["raft_address"], peer["role"]) == (expected.raft_address, "leader"), reply


def test_operator_raft_commands(cli: Cli, server: SmallCluster) -> None:
    server.replies[LogRequest] = LogTail((LogRecord(3, 1, "KvPut", "key a"),))
    server.replies[AddServerRequest] = Ok(4)
    server.replies[BootstrapRequest] = Ok(1)

    run = partial(cli.stdout, "operator", "raft")

    assert "bootstrapped" in run("bootstrap")
    peers = json.loads(run("list-peers", "--output", "json"))
    assert [(item["name"], item["role"], item["match"]) for item in peers] == [
        ("s1", "leader", server.state.last_index)
    ]
    assert run("log").splitlines()[1].split() == ["3", "1", "KvPut", "key", "a"]
    server.replies[TransferRequest] = Ok(0, "s2#0 leads now")
    assert run("transfer-leader") == "s2 leads\n"
    assert json.loads(run("transfer-leader", "--output", "json")) == {"leader": "s2"}
    run("add-peer", "s4", "--raft", "1.1.1.1:1", "--client", "1.1.1.1:2", "--public-key", "k" * 40)
    assert server.seen[-1] == AddServerRequest("s4", "1.1.1.1:1", "1.1.1.1:2", "k" * 40)
    assert run(
        "add-peer", "s5", "--raft", "1.1.1.1:1", "--client", "1.1.1.1:2", "--public-key", "k" * 40, "--standby"
    ) == ("s5 stands by\n")
    added = server.seen[-1]
    assert isinstance(added, AddServerRequest)
    assert (added.learner, added.standby) == (True, True)
    server.replies[RemoveServersRequest] = Ok()
    assert run("remove-peer", "s4") == "removed from the cluster: s4\n"
    assert run("remove-peer", "s2", "s3", "--force") == "removed from the cluster: s2, s3\n"
    removals = [item for item in server.seen if isinstance(item, RemoveServersRequest)]
    assert removals == [RemoveServersRequest(("s4",)), RemoveServersRequest(("s2", "s3"), force=True)]
    run("remove-peer", "s4", "--shrink")
    assert RemoveServersRequest(("s4",), shrink=True) in server.seen
    server.replies[MoveServerRequest] = Ok(5)
    assert run("move-peer", "s4", "--raft", "1.1.1.2:1", "--force") == "updated the addresses of s4\n"
    assert MoveServerRequest("s4", "1.1.1.2:1", "", force=True) in server.seen
    server.replies[ChangeKeyRequest] = Ok()
    assert run("change-key", "s4", "--public-key", "k" * 40) == "s4 may be restarted with its new key pair\n"
    assert ChangeKeyRequest("s4", "k" * 40) in server.seen


def test_autopilot_commands(cli: Cli, server: SmallCluster) -> None:
    health = ServerHealth(ServerId("s1#0"), "1.1.1.1:1", True, True, True, 5, 1, 9, 20_000, zone="x")
    server.replies[HealthRequest] = ClusterHealth(True, 0, (health,))

    def run(*arguments: str) -> str:
        return cli.run("operator", "autopilot", *arguments).stdout

    lines = run().splitlines()
    assert lines[1].split() == ["s1", "leader", "x", "yes", "20", "5"]
    assert lines[2:] == [
        "Voter failures that the cluster can tolerate: 0.",
        "Autopilot has no changes planned.",
    ]
    server.replies[HealthRequest] = ClusterHealth(True, 0, (health,), ("s2 is removed",))
    assert run().splitlines()[-1] == "s2 is removed"
    assert json.loads(run("--output", "json"))["advice"] == ["s2 is removed"]


def autopilot_config(cli: Cli) -> dict[str, object]:
    return dict(json.loads(cli.stdout("operator", "autopilot", "get-config", "-o", "json")))


def test_set_config_changes_only_what_it_names(cli: Cli) -> None:
    expected = autopilot_config(cli)
    assert list(expected.values()) == [True, 200, 250, 0, 10_000, False, False]
    for options, changes in (
        ("-cleanup-dead-servers=false", {"cleanup_dead_servers": False}),
        ("--admit --min-quorum 3", {"admit": True, "min_quorum": 3}),
        (
            "-last-contact-threshold=1s -max-trailing-logs=0",
            {"last_contact_threshold_ms": 1000, "max_trailing_logs": 0},
        ),
        ("--server-stabilization-time 1m", {"server_stabilization_time_ms": 60_000}),
        ("--admit false -disable-upgrade-migration", {"admit": False, "disable_upgrade_migration": True}),
        ("--cleanup-dead-servers=True --min-quorum=0", {"cleanup_dead_servers": True, "min_quorum": 0}),
    ):
        cli.stdout("operator", "autopilot", "set-config", *options.split())
        assert autopilot_config(cli) == (expected := expected | changes)
    for options in ("", "--admit=", "--admit=no", "--last-contact-threshold=200", "--min-quorum=-1"):
        cli.stdout("operator", "autopilot", "set-config", *options.split(), status=2)
    cli.stdout("operator", "autopilot", "set-config", "--admit", f"--min-quorum={2**63 - 1}", status=1)
    assert autopilot_config(cli) == expected


@pytest.mark.parametrize(("rivals", "status", "min_quorum"), [(1, 0, 3), (100, 1, 0)])
def test_set_config_keeps_a_concurrent_change(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, rivals: int, status: int, min_quorum: int
) -> None:
    write, remaining = Link.write, iter(range(rivals))

    def write_after_a_rival(link: Link, command: Command, kind: type[Done]) -> Done:
        if next(remaining, None) is not None:
            write(link, SetAutopilot(Autopilot(max_trailing_logs=7)), Done)
        return write(link, command, kind)

    monkeypatch.setattr(Link, "write", write_after_a_rival)
    cli.stdout("operator", "autopilot", "set-config", "--min-quorum", "3", status=status)
    assert (autopilot_config(cli)["max_trailing_logs"], autopilot_config(cli)["min_quorum"]) == (7, min_quorum)


def test_promote_reports_the_roles_and_warnings(cli: Cli, server: SmallCluster) -> None:
    promote = "operator", "raft", "promote", "s4"
    server.replies[PromoteServerRequest] = Ok(warnings=("the cluster has 4 voters",))
    result = cli.run(*promote)
    assert (result.stdout, "warning: the cluster has 4 voters" in result.stderr) == ("s4 is a voter\n", True)
    assert cli.stdout(*promote, "--replaces", "s1") == "s4 is a voter, and s1 stands by\n"
    cli.stdout(*promote, "--replaces", "", status=2)
    sent = [item for item in server.seen if isinstance(item, PromoteServerRequest)]
    assert sent == [PromoteServerRequest("s4"), PromoteServerRequest("s4", "s1")]


def test_acl_commands(cli: Cli, tmp_path: Path) -> None:
    run = cli.stdout

    root, narrow = tmp_path / "root", tmp_path / "narrow"
    shown = json.loads(run("acl", "bootstrap", "--out", str(root), "--output", "json"))
    assert stat.S_IMODE(root.stat().st_mode) == 0o600
    assert "secret" not in shown
    again = cli.run("acl", "bootstrap")
    assert (again.returncode, "(reset index: " in again.stderr) == (4, True), "a reset of the bootstrap needs the index"
    run("kv", "put", "a", "b", status=4)
    assert "(token: none given)" in cli("kv", "list", status=4)
    assert "filtered by ACLs (token: none given)" in cli.run("lock", "info", "unseen").stderr
    as_root = ["--token-file", str(root)]
    run(*as_root, "acl", "policy", "put", "p", '{"key": {"a": "write"}}')
    run(*as_root, "acl", "token", "create", "--policy", "p", "--out", str(narrow))
    run(*as_root, "acl", "token", "create", "--policy", "p", "--out", str(narrow), status=2)
    run("--token-file", str(narrow), "kv", "put", "a", "b")
    run("--token-file", str(narrow), "kv", "put", "b", "b", status=4)
    made = json.loads(run(*as_root, "acl", "token", "list", "--output", "json"))
    known = next(row["accessor"] for row in made if row["policies"] == ["p"])
    why = json.loads(run(*as_root, "acl", "why", known, "key:a", "write", "--output", "json"))
    assert why == {"allowed": True, "why": 'key "a" = write, by policy p'}
    assert "no rule of the token matches" in run(*as_root, "acl", "why", known, "operator", "read", status=4)
    hcl = 'key "a" { policy = "read" }'
    (loss,) = json.loads(run(*as_root, "acl", "policy", "write", "p", hcl, "--dry-run", "--output", "json"))
    assert (loss["accessor"], loss["change"], loss["right"]) == (known, "loses", "key:write a")
    run("--token-file", str(narrow), "kv", "put", "a", "still")
    tokens = json.loads(run(*as_root, "acl", "token", "list", "--output", "json"))
    accessor = next(row["accessor"] for row in tokens if row["policies"] == ["p"])
    run(*as_root, "acl", "token", "update", "anonymous", "--policy", "p")
    run("kv", "put", "a", "anybody")
    run(*as_root, "acl", "token", "update", "anonymous", "--no-policies")
    run("kv", "put", "a", "anybody", status=4)
    run(*as_root, "acl", "token", "delete", accessor)
    run(*as_root, "acl", "token", "delete", accessor, status=3)
    policies = json.loads(run(*as_root, "acl", "policy", "list", "--output", "json"))
    names = ["global-management", "builtin/global-read-only", "builtin/agent", "p"]
    assert [row["name"] for row in policies] == names
    assert policies[0].keys() == policies[-1].keys()
    run(*as_root, "acl", "policy", "delete", "builtin/agent", status=1)
    run(*as_root, "acl", "policy", "delete", "no-such", status=3)
    run(*as_root, "acl", "policy", "delete", "p")
    run("--token-file", str(narrow), "kv", "put", "a", "b", status=4)
    secret = root.read_text().strip()
    assert secret not in json.dumps(tokens)


def test_token_with_roles_identities_and_expiry(cli: Cli, server: SmallCluster) -> None:
    run = partial(cli, "acl", "token")

    def default_policy(accessor: str) -> dict[str, Any]:
        (token,) = [token for token in json.loads(run("list", "--output", "json")) if token["accessor"] == accessor]
        names = {"service": token["details"]["grants"]["services"], "node": token["details"]["grants"]["nodes"]}
        return {
            **token["details"],
            **token,
            **{kind: [each[kind] for each in identities] for kind, identities in names.items()},
        }

    server.seed(AclSetRole("role1", "ops"))
    begun = time.time_ns()
    options = ["--role", "ops", "--service-identity", "web", "--node-identity", "n1", "--expires-after", "8h"]
    accessor = json.loads(run("create", *options, "--description", "a", "--output", "json"))["accessor"]
    made = default_policy(accessor)
    assert (made["role_names"], made["service"], made["node"]) == (["ops"], ["web"], ["n1"])
    assert begun < made["expires"] - 8 * 3600 * 10**9 < time.time_ns()
    assert "ops    service:web node:n1" in run("list")
    run("update", accessor, "--role", "", "--service-identity", "db")
    changed = default_policy(accessor)
    assert (changed["role_names"], changed["service"], changed["node"]) == ([], ["db"], ["n1"])
    assert (changed["description"], changed["expires"]) == ("a", made["expires"])
    assert "no role 'dev'" in run("create", "--role", "dev", status=3)
    assert "without a datacenter" in run("create", "--node-identity", "n1:dc1", status=2)
    assert "expire immediately" in run("create", "--expires-ttl", "0", status=2)
    assert "no token with the accessor" in run("update", "none", "--description", "d", status=3)


def test_missing_file_marker_is_distinguished_from_invalid_text(cli: Cli, tmp_path: Path) -> None:
    def failed(*arguments: str) -> str:
        done = cli.run(*arguments)
        assert done.returncode == 1
        return done.stderr

    (file := tmp_path / "a.json").write_text("{}")
    hint = f"(to read the file, write @{file})"
    assert hint in failed("acl", "policy", "put", "p", str(file))
    assert hint in failed("acl", "policy", "write", "p", str(file))
    assert hint in failed("kv", "import", str(file))
    assert "`policy write` takes" in failed("acl", "policy", "put", "p", 'key "a" { policy = "read" }')
    assert "write" not in failed("kv", "import", "x" * 5000)


def test_acl_default_policy(cli: Cli, tmp_path: Path) -> None:
    root = tmp_path / "root"

    run = cli.stdout

    def default_policy() -> dict[str, object]:
        token = ["--token-file", str(root)] if root.exists() else []
        return dict(json.loads(run(*token, "acl", "default", "--output", "json")))

    assert default_policy() == {"access_control": False, "default": "allow"}
    run("acl", "default", "allow")  # so that the bootstrap locks no client out
    run("acl", "bootstrap", "--out", str(root))
    run("kv", "put", "a", "b")
    run("acl", "token", "create", "--management", status=4)
    run("acl", "default", "deny", status=4)
    assert default_policy() == {"access_control": True, "default": "allow"}
    run("--token-file", str(root), "acl", "default", "deny")
    assert default_policy() == {"access_control": True, "default": "deny"}
    run("kv", "put", "a", "b", status=4)


def test_invalid_rules_are_refused_before_anything_is_sent(cli: Cli, server: SmallCluster) -> None:
    done = cli.run("acl", "policy", "put", "p", '{"kye": {}}')
    assert (done.returncode, "kye" in done.stderr) == (1, True)
    assert not [body for body in server.seen if isinstance(body, Write)]
    parse_rules('{"key_prefix": {"app/": "write"}, "service": {"web": "read"}}')  # as the help says


def test_keys_generate(environment: Environment, tmp_path: Path) -> None:
    out = tmp_path / "server.key"
    done = coordctl("keygen", "generate", "--out", str(out), environment=environment)
    public = done.stdout.strip()
    assert len(public) == 40
    assert stat.S_IMODE(out.stat().st_mode) == 0o600
    assert public in out.read_text()
    again = coordctl("keygen", "generate", "--out", str(out), environment=environment)
    assert (again.returncode, "exists already" in again.stderr) == (2, True)


def test_sessions(cli: Cli) -> None:
    empty = cli.run("session", "list", "--output", "json")
    assert json.loads(empty.stdout) == []
    done = cli.run("session", "destroy", "none")
    assert (done.returncode, done.stdout) == (0, "nothing to destroy: there is no session none\n")


REPORT_LOADED = """
import atexit, sys, typer.core
built, init = [], typer.core.TyperCommand.__init__
def record(self, *args, **kwargs):
    init(self, *args, **kwargs)
    if self.callback:
        built.append(self.name)
typer.core.TyperCommand.__init__ = record
atexit.register(lambda: print(*built, "|", *sys.modules, file=sys.stderr))
from coordd_cli.main import main
main()
"""


def loaded_by(*arguments: str, environment: Environment, check: bool = True) -> tuple[list[str], set[str]]:
    """Run coordctl, and return the commands that it has built and the modules that it has imported."""
    command = [sys.executable, "-c", REPORT_LOADED, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=check)
    built, _, modules = done.stderr.splitlines()[-1].partition("|")
    return built.split(), set(modules.split())


def command_modules(loaded: set[str]) -> set[str]:
    """Return the top-level modules and packages of coordctl, except those that every command needs."""
    return {name.split(".")[1] for name in loaded if name.startswith("coordd_cli.")} - {
        "main",
        "program",
        "tree",
        "core",
    }


def test_help_explains_each_argument_once(environment: Environment) -> None:
    shown = coordctl("acl", "token", "delete", "--help", environment=environment).stdout
    assert re.findall(r"TOKEN  (.*)", shown) == ["The token's name or accessor, not its secret.  [required]"]


def test_help_lists_the_commands_first_and_then_all_exit_codes(environment: Environment) -> None:
    commands, _, rest = " ".join(coordctl("--help", environment=environment).stdout.split()).partition("Exit codes:")
    assert list(map(int, re.findall(r"\d+", rest))) == list(ExitCode)
    assert "COORD_" not in commands


def test_global_options_appear_only_in_the_top_level_help(environment: Environment) -> None:
    for command in ("", "demo", "kv get", "services register"):
        shown = coordctl(*command.split(), "--help", environment=environment).stdout
        assert ("--consistency" in shown) == (not command), command
    assert (
        "--datacenter" in coordctl("dev", "--help", environment=environment).stdout
    )  # `dev` has its own option of this name


UNNEEDED = {"rich", "dnslib", "asyncio", "aiohttp", "sqlite3", "structlog", "pydantic", "click"}
TAB = {"_COORDCTL_COMPLETE": "bash_complete", "COMP_WORDS": "coordctl ", "COMP_CWORD": "1"}


@pytest.mark.parametrize(
    ("variables", "modules"), [({}, {"index"}), (TAB, {"index", "completion"})], ids=["help", "tab"]
)
def test_listing_loads_no_command(environment: Environment, variables: dict[str, str], modules: set[str]) -> None:
    built, loaded = loaded_by("--help", environment={**environment, **variables})
    assert (built, command_modules(loaded)) == ([], modules)
    assert not loaded & {*UNNEEDED, "zmq", "coordd.messages"}


def test_command_loads_no_other_command(server: SmallCluster, environment: Environment) -> None:
    built, loaded = loaded_by(*server.option, "kv", "list", environment=environment)
    assert built == ["list"]
    assert command_modules(loaded) == {"index", "keys"}
    assert not loaded & {*UNNEEDED, "tomllib"}


def test_kv_get_loads_no_rare_verb_and_no_openssl(agent: SmallCluster, environment: Environment) -> None:
    _, loaded = loaded_by(*agent.option, "kv", "get", "a", environment=environment, check=False)
    assert {name for name in loaded if name.startswith("coordd_cli.keys.commands.")} == {"coordd_cli.keys.commands.kv"}
    assert "coordd.client.blocking" in loaded
    assert not loaded & {"ssl", "hashlib", "hmac", "coordd.messages.peer", "coordd.client.http_client"}


def test_rare_verb_is_listed_and_suggested(environment: Environment) -> None:
    assert " history " in coordctl("kv", "--help", environment=environment).stdout
    assert "Did you mean 'history'?" in coordctl("kv", "histroy", environment=environment).stderr


@pytest.mark.parametrize(
    "command", ["kv get a", "kv put a b --cas 0 --ttl 1m", "lock a --limit 2 -- true", "services list", "kv get --help"]
)
def test_command_loads_no_pydantic(agent: SmallCluster, environment: Environment, command: str) -> None:
    built, loaded = loaded_by(*agent.option, *command.split(), environment=environment, check=False)
    assert built
    assert "pydantic" not in loaded


def test_completion_of_a_key_loads_no_pydantic(environment: Environment) -> None:
    built, loaded = loaded_by(environment=environment | TAB | {"COMP_WORDS": "coordctl kv get ", "COMP_CWORD": "3"})
    assert (built, "pydantic" in loaded) == (["get"], False)


@pytest.mark.parametrize("command", ["kv get a", "lock a -- true"])
def test_command_over_http_loads_no_zeromq(environment: Environment, command: str) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        address = f"http://127.0.0.1:{refusing.getsockname()[1]}"
        _, loaded = loaded_by(
            "--timeout",
            "100ms",
            *command.split(),
            environment={**environment, "COORD_AGENT": "", "COORD_HTTP": address},
            check=False,
        )
    assert "coordd.client.http_client" in loaded
    assert not loaded & {*UNNEEDED, "zmq", "ssl", "coordd.client.protocol.core"}


def test_closed_pipe_gives_no_traceback(server: SmallCluster, environment: Environment) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    command = [*COORDCTL, *server.option, "kv", "list"]
    done = subprocess.run(
        command, env=environment, stdout=writing, stderr=subprocess.PIPE, text=True, timeout=TIMEOUT_S
    )
    os.close(writing)
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("first", [False, True])
def test_enabling_access_control_explains_the_effects(cli: Cli, first: bool) -> None:
    if first:
        cli.run("acl", "default", "allow")
    done = cli.run("acl", "bootstrap")
    assert done.returncode == 0
    default_policy = "stays allowed" if first else "nothing is allowed without a token"
    assert default_policy in done.stderr
    denied = cli.run("acl", "default", "deny")
    assert denied.returncode == 4
    reason, advice = denied.stderr.splitlines()
    assert reason.endswith("(token: none given)")
    assert "--token-file" in advice
